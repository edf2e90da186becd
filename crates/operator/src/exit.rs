//! The exit codes of the commands.

use std::process::ExitCode;

use postrider_terminal::notice;

/// The exit code for a usage error, such as a missing `--yes`. Nothing has been changed.
pub(crate) const EXIT_USAGE: u8 = 2;

pub(crate) fn exit_code(success: bool) -> ExitCode {
    if success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints why the command did not finish its work, and returns the exit code for that.
pub(crate) fn failure(message: &str) -> ExitCode {
    notice(message);
    ExitCode::FAILURE
}

/// Prints why the command needs `--yes`, and returns the exit code for that.
pub(crate) fn unconfirmed(message: &str) -> ExitCode {
    notice(message);
    ExitCode::from(EXIT_USAGE)
}
