//! The same scenario with sqlx 0.9, and the calls that have their own names for that version.

#[expect(clippy::duplicate_mod, reason = "the scenario runs with each version of sqlx")]
#[path = "scenario.rs"]
mod scenario;

use anyhow::Result;
use postrider_inbox::consumer::Consumer;
use postrider_inbox::sqlx_0_9::{self as helpers, Error, HandleSqlx};
use postrider_inbox::{Inbox, Message, Verdict};
use sqlx_0_9 as sqlx;

use crate::consumer::fixture::TestEnv;

fn consumer<H: HandleSqlx>(env: &TestEnv, pool: &sqlx::PgPool, handler: H) -> Consumer<sqlx::PgPool, H> {
    Consumer::with_pool_0_9(
        env.settings.clone(),
        Inbox::new("worker"),
        &env.urls.broker,
        pool.clone(),
        handler,
    )
}

#[tokio::test]
async fn a_message_is_claimed_once() -> Result<()> {
    let env = TestEnv::new("sqlx 0.9 claims").await?;
    let (pool, inbox) = (sqlx::PgPool::connect(env.sqlx_url().await?).await?, Inbox::new("worker"));
    let failed =
        inbox.record_failure_sqlx_0_9(&mut *pool.acquire().await?, Message::new("E-1"), "no paper").await?;
    assert_eq!(failed.map(|failed| failed.attempts), Some(1));
    for expected in [Verdict::Process, Verdict::Duplicate] {
        let mut transaction = pool.begin().await?;
        assert_eq!(inbox.claim_sqlx_0_9(&mut transaction, Message::new("E-1")).await?, expected);
        helpers::commit(transaction).await?;
    }
    let refused = inbox.claim_sqlx_0_9(&mut pool.begin().await?, Message::new("")).await;
    assert!(matches!(refused, Err(Error::Inbox(postrider_inbox::Error::Argument(_)))), "{refused:?}");
    Ok(())
}
