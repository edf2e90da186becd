//! The buffers that the inbox commands use follow their work, and not the size of the inbox.

use std::time::Duration;

use anyhow::{Context as _, Result};
use postrider_operator::{InboxFilter, inbox_rows};
use postrider_postgres::prune::prune_inbox;
use postrider_postgres::{Prunable, prune, setup};

use crate::support::TestEnv;

const LIST: &str = include_str!("../../../operator/src/inboxes/rows/oldest_first.sql");
const BY_ID: &str = include_str!("../../../operator/src/inboxes/rows/by_id.sql");
const DEFERRED: &str = include_str!("../../../operator/src/inboxes/deferred/oldest_first.sql");

/// Each consumer has completed its share of the rows in the last 60 days. The table has no statistics.
async fn inbox(name: &str, rows: u32, consumers: u32) -> Result<TestEnv> {
    let env = TestEnv::empty(name).await?;
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    env.execute(&format!(
        "alter table postrider.inbox set (autovacuum_enabled = off);
         insert into postrider.inbox (consumer, message_id, status, received_at, completed_at)
         select 'c' || n % {consumers}, 'E-' || n, 'completed', at, at from generate_series(1, {rows}) n,
             lateral (select now() - interval '60 days' * (1 - n::float8 / {rows})) t (at)"
    ))
    .await?;
    Ok(env)
}

async fn buffers(env: &TestEnv, statement: &str) -> Result<u32> {
    let explain = format!("explain (analyze, buffers, format yaml) {statement}");
    let plan: String = env.sql.query_one(&explain, &[]).await?.get(0);
    let first = |key: &str| plan.split_once(key)?.1.split_whitespace().next()?.parse::<u32>().ok();
    Ok(first("Shared Hit Blocks:").context("find the hits")?
        + first("Shared Read Blocks:").context("find the reads")?)
}

/// The buffers of a statement's second execution, which reads no catalogs.
async fn query_buffers(env: &TestEnv, statement: &str, types: &str, arguments: &str) -> Result<u32> {
    let execute = format!("execute measured ({arguments})");
    env.execute(&format!("prepare measured ({types}) as {statement}; {execute}")).await?;
    let used = buffers(env, &execute).await?;
    env.execute("deallocate measured").await?;
    Ok(used)
}

async fn costs(name: &str, rows: u32, consumers: u32) -> Result<[u32; 4]> {
    let env = inbox(name, rows, consumers).await?;
    // Most of the rows to prune belong to one consumer.
    env.execute(&format!(
        "insert into postrider.inbox (consumer, message_id, status, completed_at)
         select 'c0', 'old-' || n, 'completed', now() - interval '100 days' + n * interval '1 s'
         from generate_series(1, {rows}) n;
         set enable_seqscan = off; set enable_bitmapscan = off; set enable_sort = off;
         set enable_incremental_sort = off; set jit = off"
    ))
    .await?;
    let all = query_buffers(&env, LIST, "text, bool, int8", "null, true, 100").await?;
    let one = query_buffers(&env, LIST, "text, bool, int8", "'c1', true, 100").await?;
    let show =
        query_buffers(&env, BY_ID, "text, text, text, bool, int8", "'c1', null, 'E-1', true, 100").await?;
    // A batch near the end of a run, while the deleted rows are still in the index.
    let prune = "select postrider.inbox_prune('22 days', 100)";
    env.execute(&format!("begin; select postrider.inbox_prune('22 days', {rows} - 500); {prune}")).await?;
    let batch = buffers(&env, prune).await?;
    env.execute("rollback").await?;
    Ok([all, one, show, batch])
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_and_pruning_cost_the_same_in_a_larger_inbox() -> Result<()> {
    let small = costs("inbox_small", 4000, 2).await?;
    let large = costs("inbox_large", 40_000, 20).await?;
    println!("buffers to list all, list one consumer, show and prune: {small:?}, then {large:?}");
    // The listed rows are on more pages, between those of more consumers. The first list also looks each consumer up.
    let limits = [small[0] + 100 + 20 * 15, small[1] + 100, small[2] * 3, small[3] * 3 / 2];
    assert!(large.iter().zip(limits).all(|(used, limit)| *used <= limit), "{small:?}, then {large:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_messages_are_selected_by_index() -> Result<()> {
    let env = inbox("deferred_cost", 1, 1).await?;
    env.execute(
        "insert into postrider.inbox_deferred (consumer, queue, source, message_id, aggregate, key, rank, state, bytes,
             content_sha256, properties, body)
         select 'c', '', '', n, 'order/' || n, gen_random_uuid(), 0, 'retrying', 0, '', '', ''
         from generate_series(1, 20000) n;
         analyze postrider.inbox_deferred",
    )
    .await?;
    let types = "text, text, text, text[], int8, int8, bool, int8";
    for arguments in
        ["null, null, null, '{}', 0, 99999, true, 100", "'c', null, null, '{order/7}', 0, 99999, null, 100"]
    {
        let used = query_buffers(&env, DEFERRED, types, arguments).await?;
        assert!(used < 20, "{used} buffers for {arguments}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_rows_of_all_consumers_are_listed_and_pruned() -> Result<()> {
    let env = inbox("inbox_oldest", 12_000, 3).await?;
    let listed =
        inbox_rows(&env.owner, &InboxFilter { completed: true, ..InboxFilter::default() }, 50).await?;
    let ids: Vec<_> = listed.into_iter().map(|row| row.message_id).collect();
    assert_eq!(ids, (1..=50).map(|n| format!("E-{n}")).collect::<Vec<_>>());

    env.execute(
        "insert into postrider.inbox (consumer, message_id, status, received_at)
         select 'c0', n, 'failed', now() - interval '40 days' - n / 300 * interval '1 s' from generate_series(1, 2500) n",
    )
    .await?;
    for failed in [false, true] {
        let rows = Prunable { older_than: Duration::from_hours(22 * 24), consumer: None, failed };
        let (expected, mut reports) = (prune::inbox_prunable(&env.owner, &rows).await?, Vec::new());
        assert_eq!(prune_inbox(&env.owner, &rows, &mut |deleted| reports.push(deleted)).await?, expected);
        assert!(reports.len() > 2 && reports.last() == Some(&expected), "{reports:?}");
        assert_eq!(prune::inbox_prunable(&env.owner, &rows).await?, 0);
    }
    assert!(env.sql.query("select from postrider.inbox_pruning", &[]).await?.is_empty());
    Ok(())
}
