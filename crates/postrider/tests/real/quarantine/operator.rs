//! Helpers for running `postrider quarantine` as a role that is only a member of `postrider_operator`.

use anyhow::{Context as _, Result};
use serde_json::Value;
use testenv::Sql;
use testenv::relay::Program;

use crate::support::{MARKER, TestEnv, expect};

pub(super) const PASSWORD: &str = "relay-secret";

impl TestEnv {
    /// Like [`Self::new`], and also creates the operator's login role.
    pub(super) async fn with_operator(test: &str) -> Result<Self> {
        let env = Self::new(test).await?;
        let role = env.scope.named("operator");
        let password = testenv::postgres::fast_password(PASSWORD);
        env.execute(&format!("create role {role} login password '{password}' in role OPERATOR_ROLE")).await?;
        Ok(env)
    }

    pub(super) fn operator_url(&self) -> String {
        self.scope.postgres_url(&self.scope.named("operator"), PASSWORD)
    }

    /// The binary, configured to log in as the operator.
    pub(super) fn operator(&self) -> Program {
        self.admin.clone().set("postgres.url", self.operator_url())
    }

    pub(super) async fn operator_sql(&self) -> Result<Sql> {
        Sql::connect(&self.operator_url()).await
    }

    /// Inserts quarantine rows with commit LSN 0/A0. `rows` is an SQL list of `(index, state, scope, reason,
    /// aggregate type, aggregate id)`.
    pub(super) async fn park(&self, rows: &str) -> Result<()> {
        let slot = self.name();
        self
            .execute(&format!(
                "insert into postrider.quarantine (slot, commit_lsn, index, state, scope, reason, detail, attempts,
                   aggregate_key, aggregate_type, aggregate_id, exchange, routing_key, message_id, event_type,
                   content_type, headers, body, committed_at)
                 select '{slot}', '0/A0', r.index, r.state, r.scope, r.reason, 'it is ' || r.reason, 12,
                   substr(sha256(convert_to(r.type, 'UTF8') || '\\x00'::bytea || convert_to(r.id, 'UTF8')), 1, 16),
                   r.type, r.id, 'events', 'a.key', 'm-' || r.index, 'placed', 'application/json',
                   '{{\"version\": 2}}', convert_to('{{\"note\": \"{MARKER}\"}}', 'UTF8'), now()
                 from (values {rows}) r(index, state, scope, reason, type, id)"
            ))
            .await
    }

    /// Inserts sample rows: a failed event with two followers, one with scope `event`, one without an
    /// aggregate, and one in each state other than `parked`.
    pub(super) async fn park_some(&self) -> Result<()> {
        self.park(
            "(0, 'parked', 'key', 'unrouted', 'order', '1'),
             (1, 'parked', 'key', 'follower', 'order', '1'),
             (2, 'parked', 'key', 'follower', 'order', '1'),
             (3, 'parked', 'event', 'bad_header', 'order', '2/a'),
             (4, 'parked', 'event', 'null_column', null, null),
             (5, 'released', 'key', 'unconfirmed', 'cart', '1'),
             (6, 'delivered', 'key', 'unrouted', 'cart', '2'),
             (7, 'discarded', 'key', 'unrouted', 'order', '1')",
        )
        .await
    }

    /// Runs a command with `--json` as the operator, and returns the parsed stdout and the stderr.
    pub(super) async fn operator_json(&self, args: &str, code: i32) -> Result<(Value, String)> {
        let (printed, stderr) = expect(&self.operator(), &format!("{args} --json"), code).await?;
        let document = serde_json::from_str(&printed).with_context(|| format!("{args}: {printed}"))?;
        Ok((document, stderr))
    }

    /// The `index` of each row that `quarantine list` prints.
    pub(super) async fn listed_indexes(&self, args: &str) -> Result<Vec<u32>> {
        let (list, _) = self.operator_json(&format!("quarantine list {args}"), 0).await?;
        let index = |event: &Value| {
            let position = event["position"].as_str()?.strip_prefix("0/A0/")?;
            position.parse().ok()
        };
        let list = list.as_array().context("a list is an array")?;
        list.iter().map(index).collect::<Option<_>>().with_context(|| format!("positions: {list:?}"))
    }
}

/// Inserts rows of more than 1,000 bytes, each for a different aggregate.
pub(super) async fn park_many(env: &TestEnv, rows: usize) -> Result<()> {
    let slot = env.name();
    env
        .execute(&format!(
            "insert into postrider.quarantine (slot, commit_lsn, index, scope, reason, detail, attempts,
               aggregate_key, aggregate_type, aggregate_id, message_id, event_type, exchange, routing_key,
               body, committed_at)
             select '{slot}', '0/A0', g, 'key', 'unrouted', repeat('x', 800), 12, decode(md5(g::text), 'hex'),
               'order', g, 'm-' || g, 'placed', 'events', 'a.key', 'x', now() from generate_series(1, {rows}) g"
        ))
        .await
}
