//! A partitioned outbox whose rows move from one partition to another.

use anyhow::Result;

use crate::support::TestEnv;

#[tokio::test]
async fn a_row_that_is_moved_to_another_partition_is_sent_again() -> Result<()> {
    let table = "create table public.events (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
           event_type text, payload json, state text) partition by list (state);
         create table fresh partition of events for values in ('fresh');
         create table archived partition of events for values in ('archived')";
    let env = TestEnv::with_tables("moved", table, &[("outbox.table", "public.events")]).await?;
    let mut relay = env.start_relay().await?;
    let insert = "insert into events (aggregate_type, aggregate_id, event_type, payload, state)
        values ('order', '42', 'placed', '1', 'fresh') returning id::text";
    let id = env.text(insert).await?;
    let first = env.next_message().await?;
    assert_eq!(first.message_id(), id);
    // Only the second UPDATE moves the row, which PostgreSQL replicates as a DELETE and an INSERT.
    env.execute("update events set payload = '2'").await?;
    env.execute("update events set state = 'archived'").await?;
    let again = env.next_message().await?;
    assert_eq!((again.message_id(), &*again.body), (&*id, &b"2"[..]));
    assert_ne!(again.position(), first.position());
    env.execute("delete from events").await?;
    env.text(insert).await?;
    assert_ne!(env.next_message().await?.message_id(), id);
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
