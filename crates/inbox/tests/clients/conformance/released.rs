//! The libraries of 0.4.0 work with today's SQL functions, because a database is upgraded before its consumers.
//!
//! The Rust library is left out, because its driver is compiled into this program.

use anyhow::Result;

use super::{deferred, run_all};
use crate::env::TestEnv;
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::traffic::Traffic;

#[tokio::test]
async fn the_python_library_works() -> Result<()> {
    check(&[Loop::Python]).await
}

#[tokio::test]
async fn other_libraries_work() -> Result<()> {
    check(&[Loop::TypeScript, Loop::Go, Loop::Java]).await
}

async fn check(loops: &[Loop]) -> Result<()> {
    let subjects = loops
        .iter()
        .map(|&kind| Subject { kind, mode: Mode { variant: Variant::Released, ..Mode::WORKERS } });
    run_all(subjects.collect(), async |subject| {
        tokio::try_join!(
            Box::pin(deferred::check_outage(subject)),
            Box::pin(deferred::check_crashes(subject)),
            Box::pin(check_busy_aggregate(subject)),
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
