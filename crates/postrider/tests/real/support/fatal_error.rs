//! A relay that stops says what, why and the cure; the cure is carried out to the letter.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use testenv::relay::Program;

use super::env::TestEnv;
use super::process::{LIMIT, RelayProcess, expect};

/// What a relay said when it stopped.
pub(crate) struct FatalError {
    pub(crate) text: String,
    pub(crate) fixes: Vec<String>,
}

/// Starts the relay, which ends with exit code 1 and says all this.
pub(crate) async fn expect_fatal_error(program: &Program, says: &[&str]) -> Result<FatalError> {
    let started = Instant::now();
    let mut relay = RelayProcess::start(program)?;
    let stop = wait_fatal_error(&mut relay, says).await?;
    println!("{}: {:?} from start to end", says.join(", "), started.elapsed());
    Ok(stop)
}

/// Waits for a running relay to end with exit code 1, having said all this, and said it once.
pub(crate) async fn wait_fatal_error(relay: &mut RelayProcess, says: &[&str]) -> Result<FatalError> {
    let text = relay.expect_exit(1).await?;
    read(relay, text, says)
}

/// Waits for a relay to say what it cannot pass, and that it goes on once that is mended.
pub(crate) async fn wait_blocking_error(relay: &mut RelayProcess, says: &[&str]) -> Result<FatalError> {
    relay.wait_log("  cure: ", LIMIT).await?;
    let stop = read(relay, relay.log_text(), says)?;
    ensure!(stop.text.contains("the relay waits, and goes on once the cure is carried out"), "{}", stop.text);
    relay.wait_reason("postgres", LIMIT).await?;
    Ok(stop)
}

fn read(relay: &RelayProcess, text: String, says: &[&str]) -> Result<FatalError> {
    for part in says {
        ensure!(text.contains(part), "expect {part:?} in the log:\n{text}");
    }
    ensure!(relay.count_lines(" ERROR postrider") == 1, "expect one error in the log:\n{text}");
    let fixes: Vec<String> =
        text.lines().filter_map(|line| line.strip_prefix("  cure: ")).map(str::to_owned).collect();
    ensure!(!fixes.is_empty(), "expect a cure in the log:\n{text}");
    Ok(FatalError { text, fixes })
}

impl TestEnv {
    /// Carries out exactly what was printed, as an administrator: statements and `postrider` commands.
    pub(crate) async fn apply_fixes(&self, stop: &FatalError) -> Result<()> {
        for fix in &stop.fixes {
            self.apply_fix(fix)
                .await
                .with_context(|| format!("carry out {fix}, a cure of:\n{}", stop.text))?;
        }
        Ok(())
    }

    /// One line of a cure.
    pub(crate) async fn apply_fix(&self, fix: &str) -> Result<()> {
        match fix.strip_prefix("postrider ") {
            Some(words) => expect(&self.rig.admin, words, 0).await.map(drop),
            None => self.execute(fix).await,
        }
    }

    /// The relay stops and says this; what it prints as the cure is carried out; then it runs and delivers.
    pub(crate) async fn expect_error_and_fix(&self, says: &[&str]) -> Result<FatalError> {
        let stop = expect_fatal_error(&self.rig.program, says).await?;
        self.apply_fixes(&stop).await?;
        self.expect_delivery().await.with_context(|| format!("after the cure of:\n{}", stop.text))?;
        Ok(stop)
    }

    /// Waits until nobody holds the slot.
    pub(crate) async fn wait_slot_free(&self) -> Result<()> {
        testenv::oracle::Slot::wait_free(&self.sql, self.name(), LIMIT).await.map(drop)
    }
}
