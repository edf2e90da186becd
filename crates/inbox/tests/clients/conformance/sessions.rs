//! Database sessions that an administrator or a pooler has configured.

use std::time::Duration;

use anyhow::Result;
use testenv::Sql;
use tokio::time::sleep;

use crate::env::{TestEnv, message, typed};
use crate::loops::Subject;
use crate::modes::Mode;

pub(super) async fn role_defaults_are_overridden(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute(
        "alter role ROLE set default_transaction_read_only = on;
         alter role ROLE set default_transaction_isolation = serializable;
         alter role ROLE set default_transaction_deferrable = on;
         alter role ROLE set lock_timeout = '1ms';
         alter role ROLE set statement_timeout = '300ms';
         alter role ROLE set idle_session_timeout = '300ms';
         alter role ROLE set idle_in_transaction_session_timeout = '300ms'",
    )
    .await?;
    let past_the_timeouts = Duration::from_millis(400);
    let blocker = env.block_handler().await?;
    let _consumer = subject.start(&env).await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    sleep(past_the_timeouts).await;
    blocker.batch_execute("commit").await?;
    sleep(past_the_timeouts).await;
    env.wait_handled(1).await?;
    env.expect_no_failure().await?;
    // The loop records a failure in a transaction of its own, which must override the defaults too.
    env.send([typed("E-2", "flaky")]).await?;
    env.expect_handled("E-1 E-2").await?;
    assert_eq!(
        env.text("select distinct isolation from handled").await?,
        "serializable",
        "this default is kept"
    );
    Ok(())
}

/// An administrator freezes the database in order to copy it. A message that is acknowledged then would be missing in the copy.
pub(super) async fn a_frozen_database_is_an_outage(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let database = env.text("select quote_ident(current_database())").await?;
    env.execute(&format!("alter database {database} set default_transaction_read_only = on")).await?;
    env.send(["E-1", "E-2"].map(message)).await?;
    let consumer = subject.start(&env).await?;
    consumer.wait_logged("default_transaction_read_only is on").await?;
    sleep(Duration::from_secs(1)).await;
    let written = "select (select count(*) from postrider.inbox) + (select count(*) from handled)";
    assert_eq!(env.text(written).await?, "0");

    env.execute(&format!("alter database {database} reset default_transaction_read_only")).await?;
    env.expect_handled("E-1 E-2").await?;
    env.expect_no_failure().await
}

pub(super) async fn a_transaction_pooler_works_and_keeps_no_state(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = Subject { mode: Mode { pooled: true, ..subject.mode }, ..subject }.start(&env).await?;
    env.send([typed("E-1", "flaky")]).await?;
    // Some drivers prepare a statement after its fifth execution.
    env.send("abcdefgha".chars().map(|id| message(&id.to_string()))).await?;
    env.expect_handled("E-1 a b c d e f g h").await?;

    // The pooler hands the consumer's server connection to the next client.
    let state = "select array(select statement from pg_prepared_statements union all
        select name from pg_settings where source = 'session' and name ~ 'timeout|default_transaction')";
    let url = consumer.database.through(&env.database_url());
    let rows = Sql::connect(&url).await?.query_typed(state, &[]).await?;
    assert_eq!(rows[0].get::<_, Vec<String>>(0), [""; 0]);
    Ok(())
}
