//! The libraries of the latest release work with today's SQL functions and beside today's libraries, as they do during a
//! deployment.
//!
//! The Rust library is left out, because its driver is compiled into this program.

use anyhow::Result;
use tokio::sync::Semaphore;

use super::{handlers, replicas, run_all, sessions};
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};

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
    run_all(loops.iter().map(|&kind| Subject { kind, mode }).collect(), async |released| {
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
