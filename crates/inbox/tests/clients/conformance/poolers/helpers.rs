//! The calls that a Rust application makes on its own connections. The other libraries test theirs in their packages.

use anyhow::Result;
use postrider_inbox::{Inbox, Message, Verdict};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _};
use testenv::Sql;

use super::servers::{Cluster, beside_a_neighbour};
use crate::env::TestEnv;

#[tokio::test]
async fn claims_and_failures_work_behind_poolers() -> Result<()> {
    beside_a_neighbour(fail_repeatedly).await?;
    Cluster::start().await?.behind_pgpool(fail_repeatedly).await
}

async fn fail_repeatedly(env: &TestEnv, port: u16) -> Result<()> {
    let url = env.database_url_at(port);
    let mut client = Sql::connect(&url).await?;
    let options = url.parse::<PgConnectOptions>()?.statement_cache_capacity(0);
    let mut connection = options.connect().await?;
    let (inbox, message) = (Inbox::new("worker"), Message::new("E-1").sequence("order/1", 5));
    for _ in 0..10 {
        let transaction = client.transaction().await?;
        assert_eq!(inbox.claim(&transaction, message).await?, Verdict::Process);
        transaction.rollback().await?;
        inbox.record_failure(&client, message, "declined").await?;

        let mut transaction = connection.begin().await?;
        assert_eq!(inbox.claim_sqlx(&mut transaction, message).await?, Verdict::Process);
        transaction.rollback().await?;
        inbox.record_failure_sqlx(&mut connection, message, "declined").await?;
    }
    assert_eq!(env.text("select attempts from postrider.inbox").await?, "20");
    Ok(())
}
