//! The libraries of the latest release work with today's SQL functions and beside today's libraries, as they do during a
//! deployment.
//!
//! The Rust library is left out, because its driver is compiled into this program.

use anyhow::Result;
use postrider_inbox::INBOX_SQL;
use tokio::sync::Semaphore;

use super::{replicas, run_all};
use crate::env::{ORDERED, TestEnv, alone};
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::project::release::{COMMIT, file_at};
use crate::traffic::Traffic;

#[tokio::test]
async fn the_python_library_works_beside_its_successor() -> Result<()> {
    check_beside_successors(&[Loop::Python]).await
}

#[tokio::test]
async fn other_libraries_work_beside_their_successors() -> Result<()> {
    check_beside_successors(&[Loop::Asyncio, Loop::TypeScript, Loop::Go, Loop::Java]).await
}

async fn check_beside_successors(loops: &[Loop]) -> Result<()> {
    // The scenarios start several consumer processes for each library. Testing all libraries at once overloads a
    // machine with two cores. The leader election of a new quorum queue can then time out with `cluster_not_formed`.
    static RUNNING_SUBJECTS: Semaphore = Semaphore::const_new(2);
    let mode = Mode { variant: Variant::Released, ..Mode::WORKERS };
    run_all(loops.iter().map(|&kind| Subject { kind, mode }).collect(), async |old| {
        let new = Subject { mode: Mode { variant: Variant::Plain, ..old.mode }, ..old };
        // A build in the middle of a scenario would leave the first process alone for minutes.
        tokio::try_join!(old.build(), new.build())?;
        let _permit = RUNNING_SUBJECTS.acquire().await?;
        tokio::try_join!(Box::pin(replicas::check_deployment(old)), Box::pin(check_upgrade(old))).map(drop)
    })
    .await
}

/// Follows the steps of the changelog under traffic. The old consumer has default settings, and has deferred a message.
async fn check_upgrade(released: Subject) -> Result<()> {
    let subject = |variant| Subject { mode: Mode { variant, ..Mode::SINGLE }, ..released };
    let env = TestEnv::with_queue(ORDERED).await?;
    env.execute("drop schema postrider cascade; update card_service set up = false").await?;
    for file in ["sql/inbox.sql", "sql/inbox_deferred.sql"] {
        env.admin.batch_execute(&file_at(COMMIT, file)?).await?;
    }
    let old = subject(Variant::Released).start(&env).await?;
    env.send([alone("deferred", "card", "")]).await?;
    env.wait_stored("deferred retrying failed").await?;
    let mut traffic = Traffic::connect(env.queue.url(), vec![env.queue.clone()]).await?;
    traffic.flow(4, 20.0).await?;
    let wait_progress =
        async || env.wait_handled(env.number("select count(*) from handled").await? as usize + 8).await;
    wait_progress().await?;

    env.admin.batch_execute(INBOX_SQL).await?;
    let new = subject(Variant::Plain).start(&env).await?;
    new.wait_status("ready").await?;
    wait_progress().await?;
    old.stop().await?;
    env.execute("update card_service set up = true").await?;
    env.wait_until("select count(*) = 1 from handled where id = 'deferred'").await?;

    // A process of 0.14.0 ends a session that has this lock and sends no heartbeats.
    let blocker = env.block_handler().await?;
    env.wait_blocked(1).await?;
    let marked = "select count(*) from pg_locks join pg_stat_activity using (pid)
        where datname = current_database() and locktype = 'advisory' and classid = 1886352244";
    assert_eq!(env.number(marked).await?, 0, "{released:?}");
    blocker.batch_execute("commit").await?;
    traffic.drain(&env).await
}
