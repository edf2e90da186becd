//! A gap is found even if its table leaves the outbox before the next check.

use anyhow::Result;

use super::{PARTITIONED, with_outbox};

const UNLOGGED_INSERT: &str = "alter table first set unlogged; insert into o default values";
const SET_LOGGED: &str = "alter table first set logged";
const DETACH: &str = "alter table o detach partition first";
const REPLACE: &str = "alter table o rename to former; create table o (like former including defaults);
    alter publication p add table o";

async fn expect_gap_after(transactions: &[&str], cause: &str, table: &str) -> Result<()> {
    let env = with_outbox("departed", PARTITIONED).await?;
    for sql in transactions {
        env.execute(sql).await?;
    }
    env.expect_repairable_gap(cause, table).await
}

#[tokio::test]
async fn a_partition_was_unlogged_before_its_table_was_replaced() -> Result<()> {
    expect_gap_after(&[UNLOGGED_INSERT, SET_LOGGED, REPLACE], "not_logged", "first").await
}

#[tokio::test]
async fn a_partition_was_unlogged_before_it_was_detached() -> Result<()> {
    expect_gap_after(&[UNLOGGED_INSERT, DETACH], "not_logged", "first").await
}

#[tokio::test]
async fn a_partition_with_rows_was_attached_before_its_table_was_replaced() -> Result<()> {
    let load = "create table loaded (like o including defaults); insert into loaded (aggregate_type) values ('user')";
    let attach = "alter table o attach partition loaded for values in ('user')";
    expect_gap_after(&[load, attach, REPLACE], "partition_attached", "loaded").await
}

#[tokio::test]
async fn leaving_the_outbox_is_no_gap_by_itself() -> Result<()> {
    for change in [REPLACE, DETACH, "drop table first"] {
        let env = with_outbox("departed intact", PARTITIONED).await?;
        env.write_event_into("o").await?;
        env.execute(change).await?;
        assert_eq!(env.gap_causes().await?, "", "{change}");
    }
    Ok(())
}
