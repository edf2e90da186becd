//! A loop can be asked whether it is consuming, and if not, why.

use anyhow::Result;
use postrider_inbox::INBOX_SQL;
use testenv::consumer::{Queue, QueueKind, Value};

use crate::env::{PASSWORD, TestEnv, message};
use crate::loops::Subject;
use crate::project::release::{COMMIT, file_at};

pub(super) async fn the_status_says_why_a_loop_is_not_consuming(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("alter function postrider.inbox_claim_from rename to absent").await?;
    let start = async || subject.start(&env).await;
    let consumer = start().await?;
    let status = consumer.wait_status("database").await?;
    assert!(status.contains("postrider init --inbox") && !status.contains(PASSWORD), "{status}");

    env.queue.delete().await?;
    env.execute("alter function postrider.absent rename to inbox_claim_from").await?;
    let status = consumer.wait_status("broker").await?;
    assert!(status.len() > "status broker: ".len(), "{status}");

    let arguments = [("x-single-active-consumer", Value::Bool(true))];
    Queue::declare(env.queue.url(), env.queue.name(), QueueKind::Quorum, &arguments).await?;
    consumer.wait_status("ready").await?;
    consumer.wait_logged("reconnected").await?;
    assert_eq!(consumer.count_logged("reconnected"), 1);

    let second = start().await?;
    second.wait_status("ready").await?;
    assert_eq!(second.count_logged("reconnected"), 0);
    second.broker.cut().await?;
    second.wait_logged("reconnected").await
}

/// The inbox of the latest release lacks the functions with which the loops claim.
pub(super) async fn an_old_inbox_is_refused_until_it_is_upgraded(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("drop schema postrider cascade").await?;
    for file in ["sql/inbox.sql", "sql/inbox_deferred.sql"] {
        env.admin.batch_execute(&file_at(COMMIT, file)?).await?;
    }
    env.send([message("E-1")]).await?;
    let consumer = subject.start(&env).await?;
    let status = consumer.wait_status("database").await?;
    assert!(status.contains("postrider init --inbox"), "{status}");
    assert_eq!(env.number("select count(*) from postrider.inbox").await?, 0);

    env.admin.batch_execute(INBOX_SQL).await?;
    env.expect_handled("E-1").await?;
    env.expect_no_failure().await
}
