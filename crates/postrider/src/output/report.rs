//! The `--json` output of `init` and `recover`, whose steps print as they go.
//!
//! While a report is open, that text goes to stderr, and the steps add their facts to one object.

use std::process::ExitCode;

use parking_lot::Mutex;
use serde_json::{Value, json};

static REPORT: Mutex<Option<Value>> = Mutex::new(None);

pub(super) fn is_open() -> bool {
    REPORT.lock().is_some()
}

/// Sets a key of the open report, if there is one. If the key holds an array, the value is appended.
pub(crate) fn add(key: &str, value: impl serde::Serialize) {
    match REPORT.lock().as_mut().map(|report| &mut report[key]) {
        Some(Value::Array(values)) => values.push(json!(value)),
        Some(entry) => *entry = json!(value),
        None => {}
    }
}

/// Runs a command, and with `json` prints its report even if it fails. `initial` has the command's keys.
pub(crate) async fn run(
    json: bool,
    initial: Value,
    command: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    *REPORT.lock() = json.then_some(initial);
    let result = command.await;
    add("ok", matches!(result, Ok(code) if code == ExitCode::SUCCESS));
    add("error", result.as_ref().err().map(|error| format!("{error:#}")));
    let report = REPORT.lock().take();
    report.as_ref().map(super::print_json).transpose()?;
    result
}
