//! The `--json` output of `init` and `recover`, whose steps print as they go.
//!
//! While a report is open, that text goes to stderr, and the steps add their facts to one object.

use std::cell::RefCell;
use std::process::ExitCode;

use serde_json::{Value, json};

use crate::print_json;

tokio::task_local! {
    /// The report of the command that [`run`] is running.
    static REPORT: RefCell<Value>;
}

pub(crate) fn is_open() -> bool {
    REPORT.try_with(|_| ()).is_ok()
}

/// Sets a key of the open report, if there is one. If the key holds an array, the value is appended.
pub fn add(key: &str, value: impl serde::Serialize) {
    let _ = REPORT.try_with(|report| match &mut report.borrow_mut()[key] {
        Value::Array(values) => values.push(json!(value)),
        entry => *entry = json!(value),
    });
}

/// Runs a command, and with `json` prints its report even if it fails. `initial` has the command's keys.
pub async fn run(
    json: bool,
    initial: Value,
    command: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    if !json {
        return command.await;
    }
    let reporting = async { (command.await, REPORT.with(RefCell::take)) };
    let (result, mut report) = REPORT.scope(RefCell::new(initial), reporting).await;
    report["ok"] = json!(matches!(result, Ok(code) if code == ExitCode::SUCCESS));
    report["error"] = json!(result.as_ref().err().map(|error| format!("{error:#}")));
    print_json(&report)?;
    result
}
