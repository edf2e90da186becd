//! Only the session that holds the slot may write to the quarantine.

use anyhow::{Context as _, Result};
use postrider_postgres::{Error, Quarantine, Reason, Server, SlotStream};
use postrider_relay::OperatorAction::{Discard, Park, Retry};
use postrider_relay::quarantine::task::{Task, TaskOutput};

use testenv::{Link, Protocol, Sql, eventually};

use super::fixture::{Fixture, failed, row, streamed};
use crate::support::{LIMIT, TestEnv, expect_fatal, shared, socket_url};

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_lost_the_slot_writes_nothing() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_lost").await?;
    let rows = vec![super::released(fixture.row(1, "a")), fixture.row(2, "a")];
    fixture.store(rows).await?;
    let before = table_contents(&fixture.env).await?;
    let lost = fixture.stream.walsender_pid();
    drop(fixture.stream);
    fixture.env.slot_is_free().await?;
    let put_back = failed(super::at(fixture.start + 1), postrider_relay::Reason::Nacked, "x", 1);
    let request = postrider_relay::quarantine::Request {
        position: super::at(fixture.start + 9),
        id: 1,
        by: "me".to_owned(),
        aggregates: super::keys(&["a"]),
        positions: Vec::new(),
    };
    let tasks = [
        Task::Store(vec![row(super::at(fixture.start + 3), "a")]),
        streamed(Retry, &request),
        streamed(Discard, &request),
        streamed(Park, &request),
        Task::Delivered(vec![super::at(fixture.start + 1)]),
        Task::PutBack(put_back),
        Task::Prune { after: None, keep: std::time::Duration::ZERO },
        Task::Open { positions: 1 },
    ];
    // First with the slot inactive, then with another session holding it.
    for holder in [false, true] {
        let next = if holder { Some(fixture.env.run().await?) } else { None };
        for task in &tasks {
            let mut quarantine =
                Quarantine::connect(&fixture.env.server(), &fixture.env.target, Some(lost)).await?;
            let refused = quarantine.perform_task(task).await;
            let error = refused.expect_err("the slot is not ours");
            assert!(error.is_session_over(), "{error}");
            // The connection is unusable afterwards, and holds no lock.
            assert!(quarantine.perform_task(task).await.is_err_and(|e| !e.is_session_over()));
            if let Some((_admin, stream)) = &next {
                let mut other = connect(&fixture.env, stream).await?;
                other.perform_task(&Task::Open { positions: 1 }).await?;
            }
        }
    }
    assert_eq!(table_contents(&fixture.env).await?, before);
    Ok(())
}

async fn connect(env: &TestEnv, stream: &SlotStream) -> Result<Quarantine, Error> {
    Quarantine::connect(&env.server(), &env.target, Some(stream.walsender_pid())).await
}

async fn table_contents(env: &TestEnv) -> Result<String> {
    let rows = "select string_agg(q::text, '; ' order by q.commit_lsn) from postrider.quarantine q";
    Ok(env.sql.query_one(rows, &[]).await?.get(0))
}

/// Another connection to the database, in a transaction that holds a lock.
pub(super) async fn blocker(database: &str, lock: &str) -> Result<Sql> {
    let blocker = Sql::connect(&socket_url(shared().await?, "postgres", database)).await?;
    blocker.batch_execute(&format!("begin; {lock}")).await?;
    Ok(blocker)
}

/// Waits until `count` sessions are waiting for a lock.
async fn waiting(env: &TestEnv, count: i64) -> Result<()> {
    let waiting = "select count(*) from pg_stat_activity
                   where datname = current_database() and wait_event_type = 'Lock'";
    eventually("a session to wait for a lock", LIMIT, async || {
        let found: i64 = env.sql.query_one(waiting, &[]).await?.get(0);
        Ok((found == count).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_slot_during_a_lock_wait_writes_nothing() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_late").await?;
    let blocker = blocker("quarantine_late", "select from postrider.relay for update").await?;
    let store = Task::Store(vec![fixture.row(1, "a")]);
    let Fixture { env, stream, quarantine, .. } = &mut fixture;
    let losing = async {
        waiting(env, 1).await?;
        env.execute(&format!("select pg_terminate_backend({})", stream.walsender_pid())).await?;
        env.slot_is_free().await?;
        blocker.batch_execute("commit").await.context("release the lock")
    };
    let (stored, lost) = tokio::join!(quarantine.perform_task(&store), losing);
    lost?;
    let error = stored.expect_err("the slot was lost before the lock was there");
    assert!(error.is_session_over(), "{error}");
    assert_eq!(fixture.states().await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_session_waits_for_the_previous_sessions_write() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_handover").await?;
    let store = Task::Store(vec![fixture.row(1, "a")]);
    // Blocks the store task at its INSERT.
    let blocker = blocker("quarantine_handover", "lock table postrider.quarantine in share mode").await?;
    let Fixture { env, stream, quarantine, .. } = &mut fixture;
    let handover = async {
        waiting(env, 1).await?;
        let (pid, target) = (stream.walsender_pid(), &env.target);
        env.execute(&format!("select pg_terminate_backend({pid})")).await?;
        env.slot_is_free().await?;
        let (_admin, next) = env.run().await?;
        let mut successor = Quarantine::connect(&env.server(), target, Some(next.walsender_pid())).await?;
        let open = Task::Open { positions: 10 };
        let end = async {
            waiting(env, 2).await?;
            blocker.batch_execute("commit").await.context("release the lock")
        };
        let (opened, ended) = tokio::join!(successor.perform_task(&open), end);
        ended?;
        anyhow::Ok(opened?.output)
    };
    let (stored, opened) = tokio::join!(quarantine.perform_task(&store), handover);
    assert_eq!(stored?.change.quarantined, 1);
    let opened = opened?;
    let TaskOutput::Opened { undelivered: 1, page, .. } = &opened else { panic!("{opened:?}") };
    assert_eq!(page.positions, [super::at(fixture.start + 1)]);
    Ok(())
}

/// A relay that freezes inside a transaction holds the lock only until the server's idle timeout ends its
/// session.
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_relay_does_not_block_its_successor() -> Result<()> {
    let name = "quarantine_frozen";
    let mut fixture = Fixture::ready(name).await?;
    let link = Link::start(shared().await?.port(), Protocol::Postgres)?;
    let proxied = Server::parse(&link.through(&fixture.env.server_url))?;
    fixture.quarantine =
        Quarantine::connect(&proxied, &fixture.env.target, Some(fixture.stream.walsender_pid())).await?;
    let store = Task::Store(vec![fixture.row(1, "a")]);
    // Blocks the store task at its INSERT. The stalled link then hides the result.
    let blocker = blocker(name, "lock table postrider.quarantine in share mode").await?;
    let Fixture { env, stream, quarantine, .. } = &mut fixture;
    let takeover = async {
        waiting(env, 1).await?;
        link.stall();
        blocker.batch_execute("commit").await?;
        let idle = "select pid from pg_stat_activity
                    where datname = current_database() and state = 'idle in transaction'";
        let frozen: i32 = eventually("an idle transaction", LIMIT, async || {
            Ok(env.sql.query_opt(idle, &[]).await?.map(|row| row.get(0)))
        })
        .await?;
        env.execute(&format!("select pg_terminate_backend({})", stream.walsender_pid())).await?;
        env.slot_is_free().await?;
        let (_admin, next) = env.run().await?;
        // The first attempt succeeds within the lock timeout.
        let opened = connect(env, &next).await?.perform_task(&Task::Open { positions: 10 }).await?;
        let sessions = "select count(*) from pg_stat_activity where pid = $1";
        let sessions: i64 = env.sql.query_one(sessions, &[&frozen]).await?.get(0);
        anyhow::ensure!(sessions == 0, "the frozen session is still there");
        anyhow::Ok(opened.output)
    };
    tokio::select! {
        biased;
        opened = takeover => {
            // The frozen transaction was rolled back.
            let TaskOutput::Opened { undelivered: 0, .. } = opened? else { anyhow::bail!("something was stored") };
        }
        stored = quarantine.perform_task(&store) => anyhow::bail!("it is frozen: {stored:?}"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_task_does_not_block_the_next_connection() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_given_up").await?;
    let blocker = blocker("quarantine_given_up", "lock table postrider.quarantine in share mode").await?;
    let release = streamed(Retry, &fixture.request(9, &["a"], &[]));
    // Cancel the task while it waits for the lock.
    tokio::select! {
        biased;
        released = fixture.quarantine.perform_task(&release) => panic!("nothing waited: {released:?}"),
        stuck = waiting(&fixture.env, 1) => stuck?,
    }
    // The connection has an open transaction and must not be reused.
    let again = fixture.quarantine.perform_task(&Task::Open { positions: 1 }).await;
    assert!(matches!(again, Err(Error::Outage(_))), "{again:?}");
    fixture.quarantine = connect(&fixture.env, &fixture.stream).await?;
    let opened = tokio::time::timeout(LIMIT, fixture.open(1)).await.context("wait for the lock")?;
    let (_, undelivered, _, _) = opened?;
    assert_eq!(undelivered, 0);
    blocker.batch_execute("commit").await?;
    assert_eq!(fixture.store(vec![fixture.row(1, "a")]).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_tables_and_privileges_are_fatal_until_fixed() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_stops").await?;
    let task = Task::Store(vec![fixture.row(1, "a")]);
    for (breaking, reason) in [
        ("drop table postrider.quarantine", Reason::NoSchema),
        ("revoke insert on postrider.quarantine from RELAY_ROLE", Reason::Rights),
        ("revoke all on postrider.relay from RELAY_ROLE", Reason::Rights),
        ("revoke usage on schema postrider from RELAY_ROLE", Reason::Rights),
    ] {
        fixture.env.execute(breaking).await?;
        let problem = expect_fatal(fixture.quarantine.perform_task(&task).await)?;
        assert_eq!(problem.reason, reason, "{breaking}: {problem}");
        fixture.env.apply(&problem).await?;
        fixture.quarantine = connect(&fixture.env, &fixture.stream).await?;
        fixture
            .quarantine
            .perform_task(&task)
            .await
            .with_context(|| format!("after the cure of {breaking}"))?;
        fixture.env.execute("delete from postrider.quarantine").await?;
    }
    fixture.env.execute("alter table postrider.quarantine drop column outbox_row").await?;
    let problem = expect_fatal(fixture.quarantine.perform_task(&task).await)?;
    assert_eq!(problem.reason, Reason::NoSchema, "{problem}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_stored_for_an_unrecorded_slot() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_unrecorded").await?;
    fixture.env.execute("delete from postrider.relay").await?;
    let refused = fixture.store(vec![fixture.row(1, "a")]).await;
    let error = refused.expect_err("there is nothing to lock");
    assert!(error.to_string().contains("not recorded"), "{error}");
    assert_eq!(fixture.states().await?, "");
    Ok(())
}
