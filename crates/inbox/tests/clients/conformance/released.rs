//! The libraries of 0.4.0 work with today's SQL functions, because a database is upgraded before its consumers. Those of
//! later releases also work beside today's, as they do during a deployment.
//!
//! The Rust library is left out, because its driver is compiled into this program.

use anyhow::Result;
use tokio::sync::Semaphore;

use super::{deferred, handlers, replicas, run_all, sessions};
use crate::env::TestEnv;
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::project::Release;
use crate::traffic::Traffic;

#[tokio::test]
async fn the_python_library_works() -> Result<()> {
    check(&[Loop::Python]).await
}

#[tokio::test]
async fn other_libraries_work() -> Result<()> {
    check(&[Loop::TypeScript, Loop::Go, Loop::Java]).await
}

#[tokio::test]
async fn the_python_library_works_beside_its_successor() -> Result<()> {
    check_beside_successors(&[Loop::Python], Release::V0_12).await
}

#[tokio::test]
async fn other_libraries_work_beside_their_successors() -> Result<()> {
    check_beside_successors(&[Loop::Asyncio, Loop::TypeScript, Loop::Go, Loop::Java], Release::V0_12).await
}

#[tokio::test]
async fn other_releases_work_beside_todays_libraries() -> Result<()> {
    let loops = [Loop::Python, Loop::Asyncio, Loop::TypeScript, Loop::Go, Loop::Java];
    check_beside_successors(&loops, Release::V0_5).await?;
    check_beside_successors(&loops, Release::V0_6).await?;
    check_beside_successors(&loops, Release::V0_7).await?;
    check_beside_successors(&loops, Release::V0_8).await?;
    check_beside_successors(&loops, Release::V0_9).await?;
    check_beside_successors(&loops, Release::V0_10).await?;
    check_beside_successors(&loops, Release::V0_11).await
}

fn subjects(loops: &[Loop], release: Release) -> Vec<Subject> {
    let mode = Mode { variant: Variant::Released(release), ..Mode::WORKERS };
    loops.iter().map(|&kind| Subject { kind, mode }).collect()
}

/// Each version must recognise the other's heartbeats, and end the other's sessions once those stop.
async fn check_beside_successors(loops: &[Loop], release: Release) -> Result<()> {
    // The scenarios start about ten consumer processes for each library. Testing all libraries at once overloads a
    // machine with two cores. The leader election of a new quorum queue can then time out with `cluster_not_formed`.
    static RUNNING_SUBJECTS: Semaphore = Semaphore::const_new(2);
    run_all(subjects(loops, release), async |released| {
        let old = released.deferring();
        let new = Subject { mode: Mode { variant: Variant::Plain, ..old.mode }, ..old };
        // A build in the middle of a scenario would leave the first process alone for minutes.
        tokio::try_join!(old.build(), new.build())?;
        let _permit = RUNNING_SUBJECTS.acquire().await?;
        tokio::try_join!(
            Box::pin(handlers::check_frozen_and_slow(old, new, "")),
            Box::pin(handlers::check_frozen_and_slow(new, old, "")),
            Box::pin(replicas::check_deployment(old)),
            Box::pin(sessions::a_frozen_database_is_an_outage(old)),
        )
        .map(drop)
    })
    .await
}

async fn check(loops: &[Loop]) -> Result<()> {
    run_all(subjects(loops, Release::V0_4), async |subject| {
        tokio::try_join!(
            Box::pin(deferred::check_outage(subject)),
            Box::pin(deferred::check_crashes(subject)),
            Box::pin(check_busy_aggregate(subject)),
            Box::pin(sessions::a_frozen_database_is_an_outage(subject)),
        )
        .map(drop)
    })
    .await
}

/// Deliveries arrive while their aggregate catches up. A library that does not know the result `hold` would lose them.
async fn check_busy_aggregate(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute(
        "alter table handled add slow text default pg_sleep(0.05)::text, add constraint down check (false)",
    )
    .await?;
    let consumer = subject.deferring().start(&env).await?;
    consumer.wait_status("ready").await?;
    let mut traffic = Traffic::connect(env.queue.url(), vec![env.queue.clone()]).await?;
    traffic.flow(1, 10.0).await?;
    env.wait_until("select count(*) >= 20 from postrider.inbox_deferred").await?;
    env.execute("alter table handled drop constraint down").await?;
    env.wait_handled(40).await?;
    traffic.drain(&env).await
}
