//! The messages, arithmetic and output that the parts of `rates.rs` share.

use anyhow::Result;
use testenv::consumer::Message;

use crate::env::{TestEnv, aggregate, typed};

/// Counts the calls of the drivers' handler without reading its table.
pub(crate) const HANDLER_CALLS: &str = "select last_value from handled_position_seq";

/// Returns a message whose id has the form of the relay's ids. The body is the number of milliseconds that a message
/// of the type `sleep` takes.
pub(crate) fn numbered(number: u32, kind: &str) -> Message {
    Message {
        body: b"20".to_vec(),
        headers: aggregate(&(number % 1000).to_string()),
        ..typed(&format!("01900000-0000-7000-8000-{number:012x}"), kind)
    }
}

/// Returns the handler's calls per second, without this many calls at the start.
pub(crate) async fn rate_after(env: &TestEnv, skipped: u32) -> Result<f64> {
    let rate = "(count(*) - 1) / extract(epoch from max(at) - min(at))";
    Ok(env.text(&format!("select {rate} from handled where position > {skipped}")).await?.parse()?)
}

/// Returns the lower quartile, the median and the upper quartile.
pub(crate) fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    let quarter = values.len() / 4;
    [values[quarter], values[values.len() / 2], values[values.len() - 1 - quarter]]
}

pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    quartiles(values)[1]
}

pub(crate) fn print_head(title: &str, columns: &[&str]) {
    println!("\n{title}:\n\n| {} |\n| --- |{}", columns.join(" | "), " ---: |".repeat(columns.len() - 1));
}
