//! Fixes which rows a run may delete before the consumers are compared with them.
//!
//! The comparison and the deletion use the same conditions, whose times and transaction ids are constants. Only the
//! quarantine can change in between, so the survey lists the quarantined rows, and the run keeps them in any case.

use super::delivered::Limits;
use super::old_rows::{Conditions, Retention, Unchecked};
use super::outbox::{Table, require_prunable_safely, search, with_grants};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::source;
use crate::sql::target::RelayTarget;

/// The most quarantined rows of one table that a run can pass over. Their ids are part of its statements.
pub const QUARANTINED_MAX: usize = 10_000;

/// The rows of one table that a run could delete.
#[derive(Clone, Debug)]
pub struct Deletable {
    /// The OID of the table.
    pub table: u32,
    /// An SQL condition on the row `o`.
    pub condition: String,
    /// An SQL expression for the time by which the row `o` is pruned. See [`Unchecked::from_us`].
    pub time_us: String,
}

/// What a run could delete if no consumer lacked an event. The times are in microseconds since the Unix epoch.
#[derive(Debug, Default)]
pub struct Survey {
    tables: Vec<Deletable>,
    /// The number of those rows.
    pub rows: u64,
    /// The time of the earliest.
    pub earliest_us: Option<i64>,
    /// The time of the earliest old row that stays only because its event is undelivered.
    pub undelivered_us: Option<i64>,
    /// The old rows that the survey leaves out. It has a time only if [`QUARANTINED_MAX`] is exceeded.
    pub unchecked: Unchecked,
}

impl Survey {
    /// Reads the old rows of all tables. `retention` must have [`Retention::kept_from_us`].
    pub async fn read(
        admin: &Admin,
        target: &RelayTarget,
        retention: &Retention,
        limits: &Limits,
    ) -> Result<Self, Error> {
        let mut survey = Self::default();
        for name in target.tables() {
            require_prunable_safely(admin, target, name, true).await?;
            let add = async {
                let table = Table::read(admin, target, name, retention).await?;
                let (conditions, _) = table.conditions(admin, retention, limits).await?;
                survey.add(admin, &table, &conditions).await
            };
            Box::pin(add).await.map_err(|error| with_grants(error, name, None, &admin.0.server.user))?;
        }
        Ok(survey)
    }

    /// Selects the rows whose time is before `time_us`.
    pub fn before(&self, time_us: i64) -> Vec<Deletable> {
        let limit = time_us.min(self.unchecked.from_us.unwrap_or(i64::MAX));
        let restrict = |table: &Deletable| Deletable {
            condition: format!("{} and {} < {limit}", table.condition, table.time_us),
            ..table.clone()
        };
        self.tables.iter().map(restrict).collect()
    }

    async fn add(&mut self, admin: &Admin, table: &Table, conditions: &Conditions) -> Result<(), Error> {
        let Table { outbox, facts, time_us, .. } = table;
        let Conditions { old, written, passed, quarantined, unsent } = conditions;
        // No consumer is owed an unsent row, so it must not count as undelivered.
        let is_eligible = format!("({written} and not {})", unsent.condition());
        let old_rows = format!("from {} o where {}", outbox.from(), facts.searchable(old));
        if let Some(id) = outbox.id_text() {
            source::create_helper_functions(admin, "prune the outbox", &id).await?;
            let statement = format!(
                "select {id} as id, {time_us} as time_us {old_rows} and ({quarantined}) and {id} is not null
                 order by 2 limit {QUARANTINED_MAX} + 1"
            );
            let mut rows = search(admin, &statement, facts.is_indexed).await?;
            for beyond in rows.split_off(rows.len().min(QUARANTINED_MAX)) {
                self.unchecked.keep_from(beyond.get("time_us"));
            }
            self.unchecked.ids.extend(rows.iter().map(|row| (outbox.oid, row.get("id"))));
        }
        let is_delivered = format!("{passed} and not {}", self.unchecked.has_id(outbox));
        let statement = format!(
            "select relation, count(*) filter (where eligible and delivered) as rows,
               min(time_us) filter (where eligible and delivered) as earliest_us,
               min(time_us) filter (where eligible and not delivered) as undelivered_us,
               bool_and(eligible and delivered) as is_whole
             from (select o.tableoid as relation, {time_us} as time_us, {is_eligible} as eligible, {is_delivered} as delivered
                   {old_rows} offset 0) o
             group by 1"
        );
        for row in search(admin, &statement, facts.is_indexed).await? {
            let earlier = |known: Option<i64>, column: &str| {
                known.into_iter().chain(row.get::<_, Option<i64>>(column)).min()
            };
            self.rows += row.get::<_, i64>("rows").cast_unsigned();
            self.earliest_us = earlier(self.earliest_us, "earliest_us");
            self.undelivered_us = earlier(self.undelivered_us, "undelivered_us");
            if facts.daily_partitions && !row.get::<_, bool>("is_whole") {
                self.unchecked.partitions.push(row.get("relation"));
            }
        }
        let condition = format!("{} and ({is_eligible} and {is_delivered}) is true", facts.searchable(old));
        self.tables.push(Deletable { table: outbox.oid, condition, time_us: time_us.clone() });
        Ok(())
    }
}
