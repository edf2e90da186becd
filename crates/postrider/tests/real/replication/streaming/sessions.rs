//! Interleaves random statements of several sessions. No statement waits for a lock, so a seed always gives the same WAL order.

use anyhow::{Context as _, Result};
use testenv::Sql;

use super::{TOO_MANY, bulk, events};
use crate::support::TestEnv;

/// A value that is stored out of line, and so splits a row over several WAL records.
const LARGE_VALUE: &str = "(select string_agg(md5(i::text), '') from generate_series(1, 500) i)";
/// Drops an optional column or adds it again, which changes the messages and the numbers of the later columns.
const CHANGE_COLUMN: &str = "do $$ begin
    if exists (select from pg_attribute where attrelid = 'postrider.outbox'::regclass and attname = 'causation_id') then
      alter table postrider.outbox drop column causation_id;
    else
      alter table postrider.outbox add column causation_id text default 'added';
    end if; end $$";

/// Gives the messages a header whose text comes from the catalog, through a domain over an enum.
pub(super) const ADD_TYPES: &str = "create type label as enum ('first'); create domain wrapped as label;
    alter table postrider.outbox drop column correlation_id, add column correlation_id wrapped default 'first'";
/// Migrations that lock the outbox.
const TABLE_MIGRATIONS: [&str; 4] = [
    CHANGE_COLUMN,
    CHANGE_COLUMN,
    "alter table postrider.outbox rename traceparent to swapped; alter table postrider.outbox rename swapped to traceparent",
    "cluster postrider.outbox using outbox_pkey",
];

/// Renames the enum's value, unless another open transaction has done so. Other sessions can write events meanwhile.
fn rename_value(name: &str) -> String {
    format!(
        "do $$ begin if pg_try_advisory_xact_lock(1) then
           execute format('alter type label rename value %L to %L',
             (select enumlabel from pg_enum where enumtypid = 'label'::regtype), '{name}');
         end if; end $$"
    )
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum OutboxLock {
    #[default]
    None,
    Insert,
    Exclusive,
}

#[derive(Default)]
struct Transaction {
    lock: OutboxLock,
    /// For each savepoint, the lock that remains after a rollback to it.
    savepoints: Vec<OutboxLock>,
    is_prepared: bool,
}

pub(super) struct Sessions {
    sessions: Vec<(Sql, Option<Transaction>)>,
    random: fastrand::Rng,
}

impl Sessions {
    pub(super) async fn connect(env: &TestEnv, seed: u64) -> Result<Self> {
        let mut sessions = Vec::new();
        for _ in 0..4 {
            sessions.push((env.sql().await?, None));
        }
        Ok(Self { sessions, random: fastrand::Rng::with_seed(seed) })
    }

    /// Runs one statement in one of the sessions.
    pub(super) async fn step(&mut self, migrates: bool) -> Result<()> {
        let (at, kind) = (self.random.usize(..self.sessions.len()), self.random.u32(..100));
        if kind >= 90 || self.sessions[at].1.as_ref().is_some_and(|open| open.is_prepared) {
            return self.finish(at).await;
        }
        let lock = match kind {
            0..30 => OutboxLock::Insert,
            30..34 if migrates => OutboxLock::Exclusive,
            _ => OutboxLock::None,
        };
        match lock {
            OutboxLock::None => {}
            OutboxLock::Insert => self.finish_others(Some(at), OutboxLock::Exclusive).await?,
            OutboxLock::Exclusive => self.finish_others(Some(at), OutboxLock::Insert).await?,
        }
        let (sql, open) = &mut self.sessions[at];
        if open.is_none() {
            sql.batch_execute("begin").await?;
        }
        let open = open.get_or_insert_default();
        open.lock = open.lock.max(lock);
        let (label, savepoint) =
            (format!("e{}", self.random.u32(..)), self.random.choice(0..open.savepoints.len()));
        let statement = match (kind, savepoint) {
            (0, _) => events(TOO_MANY, &label),
            (1..4, _) => events(1, &label).replace("to_json(n)", &format!("to_json({LARGE_VALUE})")),
            (4..30, _) => events(self.random.usize(1..5), &label),
            (30..34, _) if migrates => {
                TABLE_MIGRATIONS[self.random.usize(..TABLE_MIGRATIONS.len())].to_owned()
            }
            (40..44, _) if migrates => rename_value(&label),
            (30..38, _) => format!("insert into bulk select n, {LARGE_VALUE} from generate_series(1, 6) n"),
            (38..40, _) => bulk(5000),
            (40..60, _) => bulk(self.random.usize(..900)),
            (60..70, Some(number)) => {
                open.savepoints.truncate(number + 1);
                open.lock = open.savepoints[number];
                format!("rollback to s{number}")
            }
            (70..75, Some(number)) => {
                open.savepoints.truncate(number);
                format!("release s{number}")
            }
            (75..78, _) => {
                open.is_prepared = true;
                format!("prepare transaction '{at}'")
            }
            _ => {
                open.savepoints.push(open.lock);
                format!("savepoint s{}", open.savepoints.len() - 1)
            }
        };
        sql.batch_execute(&statement).await.context(statement)
    }

    /// Ends a transaction that keeps others from using the outbox.
    pub(super) async fn unlock_outbox(&mut self) -> Result<()> {
        self.finish_others(None, OutboxLock::Exclusive).await
    }

    pub(super) async fn finish_all(&mut self) -> Result<()> {
        self.finish_others(None, OutboxLock::None).await
    }

    /// Ends the transactions that have at least this lock.
    async fn finish_others(&mut self, except: Option<usize>, lock: OutboxLock) -> Result<()> {
        for at in (0..self.sessions.len()).filter(|at| Some(*at) != except) {
            if self.sessions[at].1.as_ref().is_some_and(|open| open.lock >= lock) {
                self.finish(at).await?;
            }
        }
        Ok(())
    }

    async fn finish(&mut self, at: usize) -> Result<()> {
        let (sql, open) = &mut self.sessions[at];
        let Some(open) = open.take() else { return Ok(()) };
        let verb = if self.random.u32(..5) == 0 { "rollback" } else { "commit" };
        let statement = if open.is_prepared { format!("{verb} prepared '{at}'") } else { verb.to_owned() };
        sql.batch_execute(&statement).await.context(statement)
    }
}
