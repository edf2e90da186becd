//! Helpers shared by the tests of this binary.

use std::process::{Command, Output};

/// Runs the binary with only the given environment variables.
pub(crate) fn postrider(variables: &[(&str, &str)], args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_postrider"));
    command.env_clear().envs(variables.iter().copied()).args(args);
    command.output().expect("start the binary")
}
