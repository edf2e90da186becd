//! `recover` and `replay` send the rows of an aggregate in commit order, or say that they cannot.

use anyhow::{Result, ensure};
use testenv::{Postgres, PostgresOptions, Stop};

use crate::support::{TestEnv, expect};

const APPROXIMATE: &str = "the order within an aggregate is approximate";

/// Commits the events 1 and 2 of one aggregate. The second transaction takes its time and its id first.
async fn commit_in_reverse_start_order(env: &TestEnv) -> Result<()> {
    let second = env.scope.connect().await?;
    second.batch_execute("begin; select pg_current_xact_id()").await?;
    env.execute("select postrider.emit('order', '1', 'placed', '1')").await?;
    Ok(second.batch_execute("select postrider.emit('order', '1', 'paid', '2'); commit").await?)
}

/// Runs `command` and returns the bodies of the next two messages, and whether it called the order approximate.
async fn resend(env: &TestEnv, command: &str) -> Result<(String, bool)> {
    let (_, stderr) = expect(&env.admin, command, 0).await?;
    let bodies = [env.next_message().await?.body, env.next_message().await?.body].concat();
    Ok((String::from_utf8(bodies)?, stderr.contains(APPROXIMATE)))
}

#[tokio::test]
async fn rows_are_sent_in_commit_order() -> Result<()> {
    let env = TestEnv::new("commit order").await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    commit_in_reverse_start_order(&env).await?;
    assert_eq!(resend(&env, "recover").await?, ("12".to_owned(), false));

    let mut relay = env.start_relay().await?;
    for (change, bodies, approximate) in [
        // A sequence number on only some rows must not move them.
        ("update postrider.outbox set aggregate_seq = 1 where event_type = 'placed'", "12", false),
        (
            "alter table postrider.outbox rename insert_order to serial_number; create sequence numbers;
             alter table postrider.outbox alter serial_number set default nextval('numbers')",
            "12",
            false,
        ),
        ("update postrider.outbox set aggregate_seq = 0 where event_type = 'paid'", "21", false),
        ("alter table postrider.outbox drop serial_number, drop aggregate_seq", "21", true),
    ] {
        env.execute(change).await?;
        assert_eq!(resend(&env, "replay --all").await?, (bodies.to_owned(), approximate), "{change}");
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn writing_an_event_leaves_lastval_alone() -> Result<()> {
    let env = TestEnv::new("lastval").await?;
    env.execute("create sequence orders start 5000; begin; select nextval('orders')").await?;
    env.write_event().await?;
    assert_eq!(env.text("select lastval()::text").await?, "5000");
    env.execute("rollback").await
}

#[tokio::test]
async fn commit_timestamps_order_a_table_without_a_serial_column() -> Result<()> {
    let mut server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let mut env = TestEnv::on_server(&server, "commit times").await?;
    env.execute("alter table postrider.outbox drop insert_order").await?;
    env.execute("alter system set track_commit_timestamp = on").await?;
    server.stop(Stop::Fast).await?;
    server.start_again().await?;
    env.sql = env.scope.connect().await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    commit_in_reverse_start_order(&env).await?;
    let sent = resend(&env, "recover").await?;
    ensure!(sent == ("12".to_owned(), false), "{sent:?}");
    Ok(())
}
