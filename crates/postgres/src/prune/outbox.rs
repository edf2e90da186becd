//! Deleting old rows of the outbox while applications write and the relay runs.
//!
//! Invariant: a row goes only when the slot has passed the commit that inserted it, so that its event is delivered or in
//! quarantine, and not while it waits there. Which commits those are is told by transaction ids ([`DeliveredXid`]), so that a
//! row that is updated meanwhile is no other row, and nothing has to be remembered of any.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::old_rows::{self, Facts, full_xid};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, Reason};
use crate::target::{RelayTarget, TableName, quoted};

use super::old_rows::Retention;

/// What became of the old rows of one outbox table, or would; serialized, it is the element of `prune --json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// The table.
    pub table: String,
    /// Rows deleted, those of dropped partitions among them.
    pub rows: u64,
    /// Partitions dropped.
    pub partitions: Vec<String>,
    /// Old rows that stay, because the slot has not passed them.
    pub waiting: u64,
    /// Old rows that stay, because their events are in quarantine, undelivered.
    pub quarantined: u64,
}

/// The slot has passed every transaction below this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveredXid(i64);

/// The oldest transaction that is open, and where the log ends. All that are older ended before that point, their
/// savepoints too. Not `pg_current_wal_lsn()`: an asynchronous commit is seen before it is written.
const NOW: &str =
    "select pg_snapshot_xmin(pg_current_snapshot())::text::bigint, pg_current_wal_insert_lsn()::text";

/// Writes a little, because a slot may never reach the very end of the log while nothing is behind it.
const PUSH: &str = "select pg_current_xact_id()";

/// How long the slot is waited for. If it does not come, what it had passed for certain a while ago is enough.
const PASS_LIMIT: Duration = Duration::from_secs(5);
const PASS_PAUSE: Duration = Duration::from_millis(100);

/// What is given up costs little, and a crash that undoes a deletion does no harm.
const SETTINGS: &str = "set lock_timeout = '1s'; set synchronous_commit = off";

/// For one statement; a partition is read to its end by one.
const STATEMENT_LIMIT: Duration = Duration::from_secs(600);

/// How often a statement is tried that waited too long for a lock, and the pause between.
const TRIES: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

const CREATE_PARTITIONS: &str = "select count(*) from postrider.create_outbox_partitions()";
const DROP_PARTITION: &str = "select dropped, events from postrider.drop_outbox_partition($1::interval, $2)";

impl Admin {
    /// How far the slot has come.
    ///
    /// # Errors
    /// Where a relay would stop: a slot that is missing, lost or another one says nothing about any event.
    pub async fn delivered_xid(&self, target: &RelayTarget) -> Result<DeliveredXid, Error> {
        let inspection = self.inspect(target).await?;
        inspection.check(target)?;
        inspection.check_backfill_done(target)?;
        inspection.check_no_gap(target)?;
        let what = "see how far the slot is";
        let now = self.query(what, Operation::Relay, NOW, &[]).await?;
        let (below, end): (i64, String) = now.first().map(|row| (row.get(0), row.get(1))).unwrap_or_default();
        self.query(what, Operation::Relay, PUSH, &[]).await?;
        // All transactions below `catalog_xmin` had ended before the position that was confirmed with it.
        let slot = format!(
            "select s.confirmed_flush_lsn >= $2::pg_lsn, s.active, {}
             from pg_replication_slots s where s.slot_name = $1 and s.wal_status <> 'lost'",
            full_xid("s.catalog_xmin")
        );
        let give_up = Instant::now() + PASS_LIMIT;
        loop {
            let found = self.query(what, Operation::Relay, &slot, &[target.slot(), &end]).await?;
            let Some(row) = found.first() else {
                return Err(Error::Outage(format!("{what}: it is gone")));
            };
            let (passed, active, before): (bool, bool, Option<i64>) = (row.get(0), row.get(1), row.get(2));
            let before = before.unwrap_or_default();
            if passed {
                return Ok(DeliveredXid(below.max(before)));
            }
            if !active || Instant::now() >= give_up {
                return Ok(DeliveredXid(before));
            }
            sleep(PASS_PAUSE).await;
        }
    }

    /// Deletes the old rows of one outbox table, or with `dry_run` counts them: those of some blocks at a time, and
    /// after that a pause as long as it took. Where the table is that of `sql/outbox_partitioned.sql`, whole partitions
    /// are dropped, and those of the next days created. Takes a connection of its own. `tell` hears how many statements
    /// are done, and of how many.
    pub async fn outbox_prune(
        &self,
        target: &RelayTarget,
        table: &TableName,
        retention: &Retention,
        settled: DeliveredXid,
        dry_run: bool,
        on_progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<Pruned, Error> {
        let pruned = self.prune_table(target, table, retention, settled, dry_run, on_progress).await;
        pruned.map_err(|error| with_grants(error, table, &self.0.server.user))
    }

    async fn prune_table(
        &self,
        target: &RelayTarget,
        table: &TableName,
        retention: &Retention,
        settled: DeliveredXid,
        dry_run: bool,
        on_progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<Pruned, Error> {
        let parameters = [&table.schema, &table.table, &retention.occurred_at, &retention.id];
        let what = "look at the outbox";
        let found =
            self.query(what, Operation::Relay, old_rows::FACTS, &parameters.map(String::as_str)).await?;
        let Some(facts) = found.first().map(Facts::of) else {
            return Err(Error::Outage(format!("{what}: there is no table {table}")));
        };
        let old = facts.old(table, retention)?;
        let mut pruned = Pruned { table: table.to_string(), ..Pruned::default() };
        if !dry_run {
            self.batch("prepare to prune", Operation::Relay, SETTINGS).await?;
            if facts.daily_partitions {
                self.drop_partitions(target, retention, &mut pruned).await?;
            }
        }
        let all = facts.blocks().count() as u64;
        for (done, blocks) in (1..).zip(facts.blocks()) {
            let began = Instant::now();
            let statement = facts.statement(table, retention, &old, settled.0, &blocks, dry_run);
            let counted = self.retry_while_locked("prune the outbox", &statement, &[]).await?;
            let count = |column| counted.first().map_or(0, |row| row.get::<_, i64>(column).cast_unsigned());
            pruned.rows += count(0);
            pruned.waiting += count(1);
            pruned.quarantined += count(2);
            on_progress(done, all);
            sleep(began.elapsed()).await;
        }
        Ok(pruned)
    }

    async fn drop_partitions(
        &self,
        target: &RelayTarget,
        retention: &Retention,
        pruned: &mut Pruned,
    ) -> Result<(), Error> {
        self.retry_while_locked("create the outbox's next partitions", CREATE_PARTITIONS, &[]).await?;
        let age = format!("{} seconds", retention.older_than.as_secs());
        loop {
            let parameters = [age.as_str(), target.slot()];
            let found = self
                .retry_while_locked("drop a partition of the outbox", DROP_PARTITION, &parameters)
                .await?;
            let Some((name, events)) = found.first().and_then(|row| {
                Some((row.get::<_, Option<String>>(0)?, row.get::<_, Option<i64>>(1)?.cast_unsigned()))
            }) else {
                return Ok(());
            };
            pruned.partitions.push(name);
            pruned.rows += events;
        }
    }

    /// Runs a statement of its own transaction; again where somebody else held a lock for too long.
    async fn retry_while_locked(
        &self,
        what: &str,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<Row>, Error> {
        let typed: Vec<(&(dyn ToSql + Sync), Type)> =
            parameters.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        let mut tries = 1;
        loop {
            let answer = self.0.client.query_typed(statement, &typed);
            match self.with_timeout(what, Operation::Relay, STATEMENT_LIMIT, answer).await {
                Err(Error::Outage(why)) if tries < TRIES && is_locked(&why) => tries += 1,
                done => return done,
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// A lock timeout, or a deadlock that was resolved at our cost.
fn is_locked(why: &str) -> bool {
    ["(SQLSTATE 55P03)", "(SQLSTATE 40P01)"].iter().any(|code| why.ends_with(code))
}

/// A right that is missing is named, for this table: `roles.sql` gives the relay none on it.
fn with_grants(error: Error, table: &TableName, role: &str) -> Error {
    let Error::Stop(mut problem) = error else { return error };
    if problem.reason == Reason::Rights && !sqlstate::is_row_security_error(&problem.what) {
        let role = quoted(role);
        problem.why =
            format!("role {role} may not prune the outbox; to lock a row takes the right to update");
        problem.cure = vec![
            format!("grant usage on schema {}, postrider to {role}", quoted(&table.schema)),
            format!("grant select, update, delete on {table} to {role}"),
            format!("grant select on postrider.quarantine to {role}"),
        ];
        // By the names, which no language changes.
        if ["create_outbox_partitions", "drop_outbox_partition"]
            .iter()
            .any(|name| problem.what.contains(name))
        {
            problem.cure.push(format!(
                "grant execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition to {role}"
            ));
        }
    }
    Error::Stop(problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::FatalProblem;
    use crate::schema;

    #[test]
    fn a_partitioned_outbox_has_the_columns_of_the_other() {
        let partitioned = include_str!("../../../../sql/outbox_partitioned.sql");
        let columns: Vec<_> =
            schema::create_table("outbox").lines().filter(|l| l.starts_with("    ")).collect();
        assert_eq!(columns.len(), 15);
        for column in columns {
            let column = column.replace("id             uuid primary key", "id             uuid not null");
            // The last one has no comma there.
            assert!(partitioned.contains(&column), "{column}");
        }
    }

    #[test]
    fn a_missing_right_is_named_for_the_table() {
        let fatal = |reason, what: &str| {
            Error::from(FatalProblem {
                reason,
                what: what.to_owned(),
                why: String::new(),
                cure: vec!["x".to_owned()],
            })
        };
        let table = "shop.\"Events\"".parse().expect("a table name");
        let text = with_grants(fatal(Reason::Rights, "permission denied for table"), &table, "r").to_string();
        assert!(text.contains("grant select, update, delete on shop.\"Events\" to r\n"), "{text}");
        assert!(!text.contains("function"), "{text}");
        let text = with_grants(
            fatal(Reason::Rights, "keine Berechtigung für Funktion drop_outbox_partition"),
            &table,
            "r",
        );
        let text = text.to_string();
        assert!(text.contains("grant execute on function"), "{text}");
        let text = with_grants(fatal(Reason::NoSchema, ""), &table, "r").to_string();
        assert!(text.ends_with("cure: x"), "{text}");
    }

    #[test]
    fn only_a_held_lock_is_worth_another_try() {
        assert!(is_locked("prune: canceling statement due to lock timeout (SQLSTATE 55P03)"));
        assert!(!is_locked("prune: out of memory (SQLSTATE 53200)"));
    }
}
