//! What the log and the handler's span say about a message.

use std::io;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};

use super::fixture::{TestEnv, TestHandler, sequenced};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("the mutex is not poisoned").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn failures_and_stale_messages_are_logged_with_their_aggregate() -> Result<()> {
    let log = Log::default();
    let writer = log.clone();
    // With only one subscriber, tracing would let another test's thread disable the call sites that it reaches first.
    let _other = tracing::Dispatch::new(tracing_subscriber::registry());
    // The consumer's tasks run on this thread.
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let _default = tracing::subscriber::set_default(subscriber);

    let mut env = TestEnv::new("loop logs").await?;
    env.settings.check_sequence = true;
    env.publish(vec![
        sequenced("a", 2, "good"),
        sequenced("a", 1, "good"),
        sequenced("a", 3, "panic"),
        sequenced("b", 1, "unique"),
    ])
    .await?;
    let running = env.run_without_retries(TestHandler::default());
    running.wait("all to be settled", |counts| counts.stale == 1 && counts.stopped == 2).await?;
    running.stop().await?;

    let log = String::from_utf8(log.0.lock().expect("the mutex is not poisoned").clone())?;
    let queue = env.queue.name();
    let expect = |parts: &[&str]| {
        let mut warnings = log.lines().filter(|line| line.contains("WARN"));
        let found = warnings.find(|line| parts.iter().all(|part| line.contains(part)));
        found.map(drop).with_context(|| format!("find {parts:?} in\n{log}"))
    };
    expect(&["stale and was not handled", r#"message_id="a-1" aggregate="order/a" seq=1"#])?;
    expect(&[r#"error.type="panic""#, r#"aggregate="order/a""#, "the handler's own bug"])?;
    expect(&[
        &format!(r#"otel.name="process {queue}""#),
        &format!(r#"messaging.destination.name="{queue}""#),
        r#"messaging.consumer.group.name="worker""#,
        r#"messaging.message.id="b-1""#,
        r#"error.type="23505" otel.status_code="ERROR""#,
        "duplicate key value",
    ])
}
