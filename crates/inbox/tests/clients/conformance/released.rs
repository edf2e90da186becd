//! The libraries of the latest release work with today's SQL functions and beside today's libraries, as they do during a
//! deployment.
//!
//! The Rust library is left out, because its driver is compiled into this program.

use anyhow::Result;
use postrider_inbox::INBOX_SQL;
use testenv::LIMIT;
use testenv::consumer::Message;
use tokio::sync::Semaphore;

use super::{handlers, replicas, run_all, sessions};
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

/// Each version must recognise the other's heartbeats, and end the other's sessions once those stop.
async fn check_beside_successors(loops: &[Loop]) -> Result<()> {
    // The scenarios start about ten consumer processes for each library. Testing all libraries at once overloads a
    // machine with two cores. The leader election of a new quorum queue can then time out with `cluster_not_formed`.
    static RUNNING_SUBJECTS: Semaphore = Semaphore::const_new(2);
    let mode = Mode { variant: Variant::Released, ..Mode::WORKERS };
    run_all(loops.iter().map(|&kind| Subject { kind, mode }).collect(), async |old| {
        let new = Subject { mode: Mode { variant: Variant::Plain, ..old.mode }, ..old };
        // A build in the middle of a scenario would leave the first process alone for minutes.
        tokio::try_join!(old.build(), new.build())?;
        let _permit = RUNNING_SUBJECTS.acquire().await?;
        tokio::try_join!(
            Box::pin(handlers::check_frozen_and_slow(old, new, "")),
            Box::pin(handlers::check_frozen_and_slow(new, old, "")),
            Box::pin(replicas::check_deployment(old)),
            Box::pin(check_upgrade(old)),
            Box::pin(sessions::a_frozen_database_is_an_outage(old)),
        )
        .map(drop)
    })
    .await
}

/// Follows the steps of the changelog under traffic. The old consumer has default settings, and has parked a message.
async fn check_upgrade(released: Subject) -> Result<()> {
    let subject = |variant| Subject { mode: Mode { variant, ..Mode::SINGLE }, ..released };
    let env = TestEnv::with_queue(ORDERED).await?;
    env.execute("drop schema postrider cascade; update card_service set up = false").await?;
    env.admin.batch_execute(&file_at(COMMIT, "sql/inbox.sql")?).await?;
    let old =
        subject(Variant::Released).start_with(&env, |it| (it.retry_for, it.prefetch) = (None, 0)).await?;
    env.send([alone("parked", "card", "")]).await?;
    let parked = env.parking.wait_take(LIMIT).await?;
    let mut traffic = Traffic::connect(env.queue.url(), vec![env.queue.clone()]).await?;
    traffic.flow(4, 20.0).await?;
    let wait_progress =
        async || env.wait_handled(env.number("select count(*) from handled").await? as usize + 8).await;
    wait_progress().await?;

    env.admin.batch_execute(INBOX_SQL).await?;
    wait_progress().await?;
    old.stop().await?;
    let _new = subject(Variant::Plain).start(&env).await?;
    env.execute("update card_service set up = true").await?;
    // The test client cannot send every type of header that a broker adds.
    let headers = parked.headers.into_iter().filter(|(name, _)| !name.starts_with("x-")).collect();
    env.send([Message { properties: parked.properties, headers, body: parked.body }]).await?;
    env.wait_until("select count(*) = 1 from handled where id = 'parked'").await?;
    wait_progress().await?;
    traffic.drain(&env).await
}
