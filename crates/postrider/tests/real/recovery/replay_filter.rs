//! `postrider replay` applies `outbox.only` as the relay does.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::support::{TestEnv, expect};

const TABLE: &str = r#"
    create table events (id int primary key, live boolean, state char(5), meta text,
        aggregate_type text default 'order', aggregate_id text default '1', event_type text default 'placed', payload json);
    insert into events values (1, false, 'new', '{"to": "mq"}'), (2, null, null, 'not JSON'), (3, true, 'new', '{}')"#;

#[tokio::test]
async fn filtered_rows_are_skipped_and_counted_unless_included() -> Result<()> {
    let settings = [("outbox.table", "public.events"), ("outbox.only", "live=true")];
    let env = TestEnv::with_tables("replay filter", TABLE, &settings).await?;
    for (filter, events) in
        [("live=F", 1), ("state=new", 2), ("state=", 1), ("meta->>to=mq", 1), ("meta->>to=mq,live=true", 0)]
    {
        let program = env.admin.clone().set("outbox.only", filter);
        let result: Value =
            serde_json::from_str(&expect(&program, "replay --all --dry-run --json", 0).await?.0)?;
        ensure!(result["events"] == events && result["filtered"] == 3 - events, "{filter}: {result}");
    }

    let mut relay = env.start_relay().await?;
    let (printed, _) = expect(&env.admin, "replay --all", 0).await?;
    ensure!(printed.starts_with("rows skipped by outbox.only: 2 "), "{printed}");
    expect(&env.admin, "replay --all --include-filtered", 0).await?;
    for id in ["3", "1", "2", "3"] {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    relay.expect_drain().await
}
