//! Deferred messages: how a release leaves them, and what must become of them after an upgrade.

use anyhow::Result;
use testenv::eventually;

use super::interface::Interface;
use crate::support::{LIMIT, TestEnv, expect};

/// A retrying and a stopped message, each with a follower. The body of a message is its id.
const DEFER: &str = r#"
select postrider.inbox_defer('billing', id, convert_to(id, 'UTF8'), '{"routing_key": "order.placed"}', '100 years',
    reason, 'no paper', aggregate => 'order/' || left(id, 1))
from (values ('A1', 'failed'), ('A2', null), ('B1', 'poison'), ('B2', null)) message (id, reason)"#;

/// Whether the inbox can defer messages. Before an upgrade, this also means that a loaded dump has some.
pub(super) async fn is_supported(env: &TestEnv) -> Result<bool> {
    Ok(env.text("select (to_regproc('postrider.inbox_defer') is not null)::text").await? == "true")
}

/// Leaves the messages of [`DEFER`], if the release can store them.
pub(super) async fn leave(env: &TestEnv, interface: &mut Interface) -> Result<()> {
    if !is_supported(env).await? {
        return Ok(());
    }
    env.execute(DEFER).await?;
    interface.add_output(&env.admin, "inbox list", "--consumer billing").await?;
    interface.add_output(&env.admin, "inbox show", "--consumer billing --id A1 --payload").await
}

/// Checks that the recorded messages still block their aggregates, and that a consumer gets them in order.
pub(super) async fn expect_completion(env: &TestEnv) -> Result<()> {
    let claim_new = "select postrider.inbox_claim_in_order('billing', 'A3', aggregate => 'order/A')";
    expect(&env.admin, "inbox retry --consumer billing --all", 0).await?;
    env.execute("set role CONSUMER_ROLE").await?;
    assert_eq!(env.text(claim_new).await?, "defer");
    let mut handled = Vec::new();
    for _ in 0..4 {
        handled.push(handle_next(env).await?);
    }
    // The sort is stable, so it keeps the order within each aggregate.
    handled.sort_by_key(|id| id.starts_with('B'));
    assert_eq!(handled, ["A1", "A2", "B1", "B2"]);
    assert_eq!(env.text(claim_new).await?, "process");
    env.execute("reset role").await
}

/// Takes, claims and settles one message as a consumer loop does, and returns its id.
async fn handle_next(env: &TestEnv) -> Result<String> {
    let take = "select * from postrider.inbox_take('billing') where body is not null";
    let row = eventually("a due message", LIMIT, async || Ok(env.sql.query_opt(take, &[]).await?)).await?;
    let (id, number, attempt): (String, i64, i64) =
        (row.get("message_id"), row.get("number"), row.get("attempt"));
    assert_eq!(row.get::<_, &[u8]>("body"), id.as_bytes());
    let claim = format!(
        "select postrider.inbox_claim_in_order('billing', '{id}', content => '{id}', taken => {number})"
    );
    assert_eq!(env.text(&claim).await?, "process");
    assert_eq!(
        env.text(&format!("select postrider.inbox_settle({number}, {attempt}, '1 hour')")).await?,
        "handled"
    );
    Ok(id)
}
