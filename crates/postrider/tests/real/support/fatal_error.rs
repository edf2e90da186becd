//! Parses the error with which a relay stops, and applies the suggested fixes exactly as printed.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use testenv::relay::Program;

use super::env::TestEnv;
use super::process::{LIMIT, RelayProcess, expect};

/// The log of a failed relay and the fixes that it suggests.
pub(crate) struct FatalError {
    pub(crate) text: String,
    pub(crate) fixes: Vec<String>,
}

/// Starts a relay and checks it with [`wait_fatal_error`].
pub(crate) async fn expect_fatal_error(program: &Program, phrases: &[&str]) -> Result<FatalError> {
    let started = Instant::now();
    let mut relay = RelayProcess::start(program)?;
    let error = wait_fatal_error(&mut relay, phrases).await?;
    println!("{}: {:?} from start to end", phrases.join(", "), started.elapsed());
    Ok(error)
}

/// Waits for exit code 1, and checks that the log has one error, a fix and all `phrases`.
pub(crate) async fn wait_fatal_error(relay: &mut RelayProcess, phrases: &[&str]) -> Result<FatalError> {
    let text = relay.expect_exit(1).await?;
    parse(relay, text, phrases)
}

/// Like [`wait_fatal_error`], for an error after which the relay waits for the fix instead of exiting.
pub(crate) async fn wait_blocking_error(relay: &mut RelayProcess, phrases: &[&str]) -> Result<FatalError> {
    relay.wait_log("  cure: ", LIMIT).await?;
    let error = parse(relay, relay.log_text(), phrases)?;
    ensure!(
        error.text.contains("the relay waits, and continues once you run the command below"),
        "{}",
        error.text
    );
    relay.wait_reason("postgres", LIMIT).await?;
    Ok(error)
}

fn parse(relay: &RelayProcess, text: String, phrases: &[&str]) -> Result<FatalError> {
    for part in phrases {
        ensure!(text.contains(part), "expected {part:?} in the log:\n{text}");
    }
    ensure!(relay.count_lines(" ERROR postrider") == 1, "expected one error in the log:\n{text}");
    let fixes: Vec<String> =
        text.lines().filter_map(|line| line.strip_prefix("  cure: ")).map(str::to_owned).collect();
    ensure!(!fixes.is_empty(), "expected a fix in the log:\n{text}");
    Ok(FatalError { text, fixes })
}

impl TestEnv {
    /// Applies every printed fix as the superuser.
    pub(crate) async fn apply_fixes(&self, error: &FatalError) -> Result<()> {
        for fix in &error.fixes {
            self.apply_fix(fix).await.with_context(|| format!("apply {fix}, a fix for:\n{}", error.text))?;
        }
        Ok(())
    }

    /// Runs one SQL statement or `postrider` command.
    pub(crate) async fn apply_fix(&self, fix: &str) -> Result<()> {
        match fix.strip_prefix("postrider ") {
            Some(args) => expect(&self.admin, args, 0).await.map(drop),
            None => self.execute(fix).await,
        }
    }

    /// Checks that the relay fails with `phrases`, and that it delivers events after the printed fixes.
    pub(crate) async fn expect_error_and_fix(&self, phrases: &[&str]) -> Result<FatalError> {
        let error = expect_fatal_error(&self.program, phrases).await?;
        self.apply_fixes(&error).await?;
        self.expect_delivery().await.with_context(|| format!("after the fix for:\n{}", error.text))?;
        Ok(error)
    }

    /// Waits until the slot is inactive.
    pub(crate) async fn wait_slot_free(&self) -> Result<()> {
        testenv::oracle::Slot::wait_free(&self.sql, self.name(), LIMIT).await.map(drop)
    }
}
