//! A session with a replication origin streams whatever commit time it likes.

use anyhow::Result;

use crate::support::TestEnv;

#[tokio::test]
async fn a_delay_counts_from_the_insert_if_a_replication_origin_has_no_time() -> Result<()> {
    let mut env = TestEnv::new("origin").await?;
    env.execute("alter table postrider.outbox add delay interval").await?;
    env.set("outbox.due", "delay");
    let mut relay = env.start_relay().await?;
    let (origin, session) = (env.name(), env.scope.connect().await?);
    session.batch_execute(&format!("select pg_replication_origin_create('{origin}')")).await?;
    session.batch_execute(&format!("select pg_replication_origin_session_setup('{origin}')")).await?;
    // The first commit has no time at all, and the second has an old one.
    for time in ["", "select pg_replication_origin_xact_setup('0/1', now() - interval '1 day');"] {
        session
            .batch_execute(&format!(
                "{time} insert into postrider.outbox (aggregate_type, aggregate_id, event_type, delay)
                 values ('cart', '1', 'abandoned', '1 hour')"
            ))
            .await?;
    }
    session
        .batch_execute(&format!(
            "select pg_replication_origin_session_reset(); select pg_replication_origin_drop('{origin}')"
        ))
        .await?;
    env.wait_states(&[("1", "scheduled"), ("1", "scheduled")]).await?;
    let on_time = "select count(*)::text from postrider.quarantine
        where due_at between now() + interval '58 min' and now() + interval '61 min' and committed_at > now() - interval '2 min'";
    assert_eq!(env.text(on_time).await?, "2");
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
