//! The manual's example of a handler that emits an event.

use anyhow::{Context as _, Result};
use postrider_inbox::consumer::{Event, Handle, HandleError};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use super::fixture::{TestEnv, message};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

struct Emits;

impl Handle for Emits {
    #[rustfmt::skip]
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let correlation_id = event.properties.correlation_id().as_ref().map(ToString::to_string);
        transaction.query_typed(
            "select postrider.emit('report', 'daily', 'report.updated', '{}', correlation_id => $1, causation_id => $2)",
            &[(&correlation_id, Type::TEXT), (&event.message_id, Type::TEXT)],
        ).await?;
        Ok(())
    }
}

#[tokio::test]
async fn a_handler_passes_on_the_correlation_and_causation_ids() -> Result<()> {
    let manual = std::fs::read_to_string(format!("{ROOT}/docs/inbox-rust.md"))?;
    let example = manual.split("```rust").find(|block| block.contains("postrider.emit("));
    let (example, _) = example.and_then(|block| block.split_once("```")).context("find the example")?;
    let words = |code: &str| code.split_whitespace().collect::<String>();
    assert!(words(include_str!("emitting.rs")).contains(&words(example)), "the manual's example has changed");

    let env = TestEnv::without_parking("loop emits").await?;
    for file in ["outbox_partitioned.sql", "schema.sql"] {
        env.sql.batch_execute(&std::fs::read_to_string(format!("{ROOT}/sql/{file}"))?).await?;
    }
    let mut cause = message("E-1", "placed");
    cause.properties.correlation_id = Some("C-7".to_owned());
    env.publish(vec![cause]).await?;
    let _running = env.run(Emits);
    let emitted =
        "select count(*) from postrider.outbox where correlation_id = 'C-7' and causation_id = 'E-1'";
    env.wait_number(emitted, 1).await
}
