//! Counts or deletes the selected rows of the outbox tables and the archive, and names those whose events are unread.

use std::collections::BTreeMap;

use postrider_lookup::events::{EventFilter, searchable_outboxes};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::preflight::untrusted_code::Access;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, RelayTarget, TableName, preflight, source};
use postrider_relay::{AggregateKey, Role};
use serde::Serialize;
use tokio_postgres::Row;

use super::scope::Scope;
use super::{commit_separately, query, with_operator_grants};
use crate::decisions::unread::{Backlog, Unread};

/// The most unread events of one table that are named.
const NAMED_MAX: u32 = 100;

/// Changes nothing, but needs the same privileges as erasing the stored and the unstored events.
const CHECK_PRIVILEGES: &str =
    "select postrider.erase(null, null, null), postrider.erase_unstored(null, null, null)
    from postrider.quarantine limit 0";

/// Identifies an event in a report.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct EventName {
    /// The id of its outbox row.
    pub(crate) id: Option<String>,
    /// Its type, if the row has one.
    pub(crate) event_type: Option<String>,
}

/// The selected rows, and what has been found out about them so far.
#[derive(Debug)]
pub(crate) struct SelectedRows {
    tables: Vec<Table>,
    /// The number of rows in each table.
    pub(crate) counts: BTreeMap<String, u64>,
    /// The rows whose events at least one relay has neither stored nor acknowledged.
    pub(crate) unread: Unread,
    /// The latest of those events.
    pub(crate) unread_names: Vec<EventName>,
    /// The ids of the rows that `postrider.schedule` may have written.
    pub(crate) timer_ids: Vec<String>,
    /// The highest sequence number among the rows of each aggregate.
    pub(crate) last_seqs: Vec<(AggregateKey, i64)>,
}

#[derive(Debug)]
struct Table {
    name: TableName,
    /// The FROM and WHERE clauses that select the rows.
    rows: String,
    /// A select list that describes a row.
    facts: String,
}

impl SelectedRows {
    /// Checks that `filter` can search all configured tables, adds the `former` ones, and reads the relays' positions.
    pub(crate) async fn new(
        admin: &Admin,
        target: &RelayTarget,
        scope: &Scope,
        filter: &EventFilter,
        former: Vec<Outbox>,
    ) -> Result<Self, Error> {
        let columns = &target.mapping;
        let mut outboxes = searchable_outboxes(admin, target, columns, filter).await?;
        if let Some(archive) = &target.archive {
            outboxes.extend(source::outbox(admin, archive, columns).await?);
        }
        outboxes.iter().try_for_each(|table| filter.check(table).and(filter.check_ids(table)))?;
        outboxes.extend(former);
        let (backlogs, mut tables) = (scope.backlogs(admin, target).await, Vec::new());
        for outbox in outboxes {
            let rows = format!("from {} o where {}", outbox.from(), filter.condition(&outbox, columns));
            tables.push(Table { rows, facts: facts(admin, &outbox, &backlogs).await?, name: outbox.name });
        }
        let unread = Unread {
            events: 0,
            may_be_more: !backlogs.iter().all(Backlog::is_caught_up),
            has_gap: backlogs.iter().any(|backlog| backlog.has_gap),
        };
        Ok(Self {
            tables,
            counts: BTreeMap::new(),
            unread,
            unread_names: Vec::new(),
            timer_ids: Vec::new(),
            last_seqs: Vec::new(),
        })
    }

    /// Adds the rows to the counts without changing them.
    pub(crate) async fn count(&mut self, admin: &Admin) -> Result<(), Error> {
        self.run(admin, |Table { rows, facts, .. }| format!("select {facts} {rows}")).await.map(drop)
    }

    /// Fails if the role may not erase from one of the tables. It changes nothing.
    pub(crate) async fn check_privileges(&self, admin: &Admin) -> Result<(), Error> {
        with_operator_grants(admin, query(admin, CHECK_PRIVILEGES, &[]).await).await?;
        for Table { name, rows, .. } in &self.tables {
            preflight::require_trusted_code(admin, name, Access::Delete).await?;
            let plan = query(admin, &format!("explain delete {rows}"), &[]).await;
            plan.map_err(|error| with_table_grants(admin, error, name))?;
        }
        Ok(())
    }

    /// Deletes the rows and adds them to the counts. Call [`Self::check_privileges`] first.
    pub(crate) async fn delete(&mut self, admin: &Admin) -> Result<(), Error> {
        let delete = |Table { rows, facts, .. }: &Table| format!("delete {rows} returning {facts}");
        for deleted in self.run(admin, delete).await? {
            preflight::excuse_deletions(admin, &deleted).await?;
        }
        Ok(())
    }

    /// Runs `statement` for each table, in one transaction. Returns a JSON object for each table that has such rows, with their
    /// number in each of its relations.
    async fn run(&mut self, admin: &Admin, statement: fn(&Table) -> String) -> Result<Vec<String>, Error> {
        let (tables, mut by_relation) = (&self.tables, Vec::new());
        let results = commit_separately(admin, || async move {
            let mut results = Vec::new();
            for table in tables {
                let rows = query(admin, &summary(&statement(table)), &[]).await;
                results.extend(rows.map_err(|error| with_table_grants(admin, error, &table.name))?);
            }
            Ok(results)
        });
        for (table, row) in tables.iter().zip(results.await?) {
            *self.counts.entry(table.name.to_string()).or_default() +=
                row.get::<_, i64>("rows").cast_unsigned();
            self.unread.events += row.get::<_, i64>("unread").cast_unsigned();
            let names = texts(&row, "ids").into_iter().zip(texts(&row, "types")).rev();
            self.unread_names.extend(names.map(|(id, event_type)| EventName { id, event_type }));
            self.timer_ids.extend(texts(&row, "timer_ids").into_iter().flatten());
            for ((kind, id), seq) in texts(&row, "seq_types")
                .into_iter()
                .zip(texts(&row, "seq_ids"))
                .zip(row.get::<_, Option<Vec<i64>>>("seqs").unwrap_or_default())
            {
                self.last_seqs.extend(kind.zip(id).map(|(kind, id)| (AggregateKey::new(&kind, &id), seq)));
            }
            by_relation.extend(row.get::<_, Option<String>>("by_relation"));
        }
        Ok(by_relation)
    }
}

/// Builds [`Table::facts`]. Texts are read as bytes, so that a row without a UTF-8 form can still be erased.
async fn facts(admin: &Admin, outbox: &Outbox, backlogs: &[Backlog]) -> Result<String, Error> {
    let mut is_unread = vec!["false".to_owned()];
    for backlog in backlogs.iter().filter(|backlog| backlog.target.tables().contains(&outbox.name)) {
        is_unread.push(backlog.rows(admin, outbox).await?.is_unread);
    }
    let [id, event_type] = [Role::Id, Role::EventType]
        .map(|role| format!("convert_to(left({}::text, 255), 'SQL_ASCII')", outbox.part_value(role)));
    let [kind, key] = [Role::AggregateType, Role::AggregateId]
        .map(|role| format!("convert_to(left({}::text, 1000), 'SQL_ASCII')", outbox.part_value(role)));
    let seq =
        format!("substring({}::text from '^[0-9]{{1,18}}$')::bigint", outbox.part_value(Role::AggregateSeq));
    let due = outbox.due_time().filter(|_| outbox.name == TableName::default_outbox());
    Ok(format!(
        "o.tableoid as relation, {id} as id, {event_type} as event_type, {} as xid, {} as is_unread, {} is not null as is_timer,
         {kind} as kind, {key} as key, {seq} as seq",
        full_xid("o.xmin"),
        is_unread.join(" or "),
        due.as_deref().unwrap_or("null")
    ))
}

/// Reduces the result of a statement that returns [`Table::facts`] to one row.
fn summary(statement: &str) -> String {
    format!(
        "with selected as materialized ({statement})
         select * from (
           select count(*) as rows, count(*) filter (where is_unread) as unread, array_agg(id) filter (where is_timer) as timer_ids
           from selected) totals, (
           select array_agg(id) as ids, array_agg(event_type) as types
           from (select * from selected where is_unread order by xid desc, id desc limit {NAMED_MAX}) latest) named, (
           select jsonb_object_agg(relation, rows)::text as by_relation
           from (select relation, count(*) as rows from selected group by relation) each_relation) relations, (
           select array_agg(kind) as seq_types, array_agg(key) as seq_ids, array_agg(seq) as seqs
           from (select kind, key, max(seq) as seq from selected where seq > 0 group by kind, key) each_aggregate) numbers"
    )
}

fn texts(row: &Row, column: &str) -> Vec<Option<String>> {
    let values = row.get::<_, Option<Vec<Option<&[u8]>>>>(column).unwrap_or_default();
    values.into_iter().map(|bytes| Some(String::from_utf8_lossy(bytes?).into_owned())).collect()
}

fn with_table_grants(admin: &Admin, error: Error, name: &TableName) -> Error {
    let role = quoted(&admin.server().user);
    error.if_denied_on(&[&name.schema, &name.table], |problem| {
        problem.why = format!("role {role} may not delete from {name}");
        problem.cure = vec![
            format!("grant usage on schema {} to {role}", quoted(&name.schema)),
            format!("grant select, delete on {name} to {role}"),
        ];
    })
}
