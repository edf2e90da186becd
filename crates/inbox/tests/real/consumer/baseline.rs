//! Recording a failure keeps the first message of an aggregate from becoming stale.

use anyhow::Result;
use postrider_inbox::{Inbox, Message, Verdict};

use super::fixture::TestEnv;

/// Returns the verdicts for the numbers 6 and 5 of an aggregate, without committing anything.
async fn verdicts(env: &mut TestEnv, inbox: &Inbox, aggregate: &str) -> Result<Vec<Verdict>> {
    let transaction = env.sql.transaction().await?;
    let sixth = inbox.claim(&transaction, Message::new("E-6").sequence(aggregate, 6)).await?;
    let fifth = inbox.claim(&transaction, Message::new("E-5").sequence(aggregate, 5)).await?;
    Ok(vec![sixth, fifth])
}

#[tokio::test]
async fn the_helpers_set_the_baseline_unless_it_is_fixed() -> Result<()> {
    let mut env = TestEnv::new("helper baseline").await?;
    let failed = |aggregate| Message::new("E-5").sequence(aggregate, 5);
    let (inbox, strict) = (Inbox::new("worker"), Inbox::new("strict").start_at_one());
    inbox.record_failure(&env.sql, failed("a"), "no paper").await?;
    assert_eq!(verdicts(&mut env, &inbox, "a").await?, [Verdict::Early, Verdict::Process]);
    strict.record_failure(&env.sql, failed("a"), "no paper").await?;
    assert_eq!(verdicts(&mut env, &strict, "a").await?, [Verdict::Early, Verdict::Early]);
    assert!(inbox.record_failure(&env.sql, failed("\0"), "no paper").await?.is_some());

    #[cfg(feature = "sqlx")]
    let mut connection = <sqlx::PgConnection as sqlx::Connection>::connect(env.sqlx_url().await?).await?;
    #[cfg(feature = "sqlx")]
    {
        inbox.record_failure_sqlx(&mut connection, failed("b"), "no paper").await?;
        assert_eq!(verdicts(&mut env, &inbox, "b").await?, [Verdict::Early, Verdict::Process]);
    }
    Ok(())
}
