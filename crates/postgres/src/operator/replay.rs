//! Events of the outbox table that are to be sent again.
//!
//! Each goes into the log once more as a request in `postrider.command` that brings the row along, so that the relay
//! reads no table and sends it at its place between the others. The request is deleted in the same transaction: the log
//! has it, and no payload stays in a second table.

use postrider_relay::{AggregateKey, Columns, Lsn, Role};
use tokio_postgres::types::{ToSql, Type};

use crate::backfill::outbox_table::{self, Outbox};
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, FatalProblem, Reason};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::preflight::checks::fatal_problem;
use crate::target::{RelayTarget, TableName, literal, quoted};

/// Which events: several kinds must all hold, of each one value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// Their ids.
    pub ids: Vec<String>,
    /// Their aggregates.
    pub aggregates: Vec<AggregateKey>,
    /// Their time is this one or later, as Postgres reads it.
    pub since: Option<String>,
    /// Their time is before this one.
    pub until: Option<String>,
}

/// Where the events are that a [`Replay`] means, in the order in which they are sent.
#[derive(Clone, Debug, Default)]
pub struct ReplayPlan {
    outboxes: Vec<Outbox>,
    tables: Vec<u32>,
    relations: Vec<u32>,
    places: Vec<String>,
    xids: Vec<String>,
}

/// Requests in one transaction.
const BATCH: usize = 500;

impl ReplayPlan {
    /// How many there are.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }
}

impl Replay {
    fn condition(&self, outbox: &Outbox) -> String {
        let mut terms = Vec::new();
        let texts = |texts: &[String]| texts.iter().map(|text| literal(text)).collect::<Vec<_>>().join(", ");
        if !self.ids.is_empty() {
            let id = outbox.part(Role::Id).unwrap_or_default();
            terms.push(format!("{id}::text in ({})", texts(&self.ids)));
        }
        if !self.aggregates.is_empty() {
            let (kind, id) = (outbox.part_value(Role::AggregateType), outbox.part_value(Role::AggregateId));
            let one = |key: &AggregateKey| {
                let (wanted_kind, wanted_id) = key.parts();
                format!("({kind} = {} and {id} = {})", literal(wanted_kind), literal(wanted_id))
            };
            let all: Vec<String> =
                self.aggregates.iter().flat_map(AggregateKey::readings).map(|key| one(&key)).collect();
            terms.push(format!("({})", all.join(" or ")));
        }
        let time = outbox.time().unwrap_or_default();
        terms.extend(self.since.iter().map(|since| format!("{time} >= {}::timestamptz", literal(since))));
        terms.extend(self.until.iter().map(|until| format!("{time} < {}::timestamptz", literal(until))));
        if terms.is_empty() { "true".to_owned() } else { terms.join(" and ") }
    }

    /// What a table lacks for it.
    fn check(&self, outbox: &Outbox) -> Result<(), FatalProblem> {
        let lacks = |role: Role, why: &str| FatalProblem {
            reason: Reason::MissingColumn,
            what: format!("the table {} has no column for outbox.{}", outbox.name, role.as_str()),
            why: why.to_owned(),
            cure: Vec::new(),
        };
        if outbox.part(Role::Id).is_none() {
            let why = "its events have ids made from their positions in the log, which the table does not know: \
                       sent again they would be others to every consumer";
            return Err(lacks(Role::Id, why));
        }
        if (self.since.is_some() || self.until.is_some()) && outbox.time().is_none() {
            let why = "without a column of times no event is before or after one: name the events by --id or --aggregate";
            return Err(lacks(Role::OccurredAt, why));
        }
        Ok(())
    }
}

impl Admin {
    /// Looks for the events; they are in the tables at this moment.
    pub async fn plan_replay(
        &self,
        target: &RelayTarget,
        columns: &Columns,
        replay: &Replay,
    ) -> Result<ReplayPlan, Error> {
        let outboxes = self.outboxes(target, columns).await?;
        if let Some(missing) =
            target.tables().iter().find(|name| outboxes.iter().all(|one| one.name != **name))
        {
            let why = "there is nothing to send again: see outbox.table";
            return Err(fatal_problem(
                Reason::NoTable,
                format!("the table {missing} does not exist"),
                why,
                Vec::new(),
            )
            .into());
        }
        outboxes.iter().try_for_each(|outbox| replay.check(outbox))?;
        let statement = format!(
            "select e.outbox, e.relation, e.place::text, e.xid::text from ({}) e order by e.number",
            outbox_table::in_order(&outboxes, |outbox| replay.condition(outbox))
        );
        self.create_helper_functions("look for the events", &statement).await?;
        let found = self.0.client.query_typed(&statement, &[]);
        let found = self.with_timeout("look for the events", Operation::Operate, SCAN_TIMEOUT, found).await;
        let found = found.map_err(|error| self.with_select_grants(error, &outboxes))?;
        let mut replayed = ReplayPlan { outboxes, ..ReplayPlan::default() };
        for row in &found {
            replayed.tables.push(row.get(0));
            replayed.relations.push(row.get(1));
            replayed.places.push(row.get(2));
            replayed.xids.push(row.get(3));
        }
        Ok(replayed)
    }

    /// The same error; the rights on tables of the user's own are the user's to grant.
    pub(crate) fn with_select_grants(&self, error: Error, outboxes: &[Outbox]) -> Error {
        match error {
            Error::Stop(mut problem)
                if problem.reason == Reason::Rights && !sqlstate::is_row_security_error(&problem.what) =>
            {
                let role = quoted(&self.0.server.user);
                problem.why = format!("role {role} may not read the outbox");
                let grant = |outbox: &Outbox| format!("grant select on {} to {role}", outbox.name);
                problem.cure = outboxes.iter().map(grant).collect();
                Error::Stop(problem)
            }
            other => other,
        }
    }

    /// Asks the relay of this slot to send them again, to `exchange` instead of their own if one is given. Returns how
    /// many were still there, and the end of the log behind the last: the slot passes it when all are settled.
    /// `tell` hears how many are asked for.
    pub async fn replay(
        &self,
        target: &RelayTarget,
        replayed: &ReplayPlan,
        exchange: Option<&str>,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(u64, Lsn), Error> {
        let statement = insert(target, &replayed.outboxes, exchange);
        let client = &self.0.client;
        let what = "ask for the events";
        let mut asked = 0;
        for from in (0..replayed.len()).step_by(BATCH) {
            let some = from..replayed.len().min(from + BATCH);
            let parameters: [(&(dyn ToSql + Sync), Type); 4] = [
                (&&replayed.tables[some.clone()], Type::OID_ARRAY),
                (&&replayed.relations[some.clone()], Type::OID_ARRAY),
                (&&replayed.places[some.clone()], Type::TEXT_ARRAY),
                (&&replayed.xids[some], Type::TEXT_ARRAY),
            ];
            self.with_timeout(what, Operation::Operate, QUERY_TIMEOUT, client.batch_execute("begin")).await?;
            let inserted = client.query_typed(&statement, &parameters);
            let inserted = self.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, inserted).await?;
            let ids: Vec<i64> = inserted.iter().map(|row| row.get(0)).collect();
            let delete = "delete from postrider.command where id = any($1)";
            let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&ids, Type::INT8_ARRAY)];
            let deleted = client.execute_typed(delete, &parameters);
            self.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, deleted).await?;
            self.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, client.batch_execute("commit")).await?;
            asked += ids.len() as u64;
            on_progress(asked);
        }
        Ok((asked, self.wal_end().await?))
    }

    /// How many events that were sent again stand in the quarantine since this position.
    pub async fn replays_parked(&self, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
        let statement = "select count(*)::text from postrider.quarantine q
                         where q.slot = $1 and q.commit_lsn >= $2::text::pg_lsn and q.state = 'parked'
                           and q.headers::text like '%\"postrider_replay\"%'";
        let parameters = [target.slot(), &since.to_string()];
        let rows =
            self.query("look what became of the events", Operation::Operate, statement, &parameters).await?;
        Ok(rows.first().and_then(|row| row.get::<_, &str>(0).parse().ok()).unwrap_or_default())
    }

    /// The end of the log.
    pub async fn wal_end(&self) -> Result<Lsn, Error> {
        let end = "select pg_current_wal_insert_lsn()::text";
        let end = self.query("look at the log's end", Operation::Operate, end, &[]).await?;
        let end = end.first().and_then(|row| row.get::<_, &str>(0).parse().ok());
        end.ok_or_else(|| Error::Outage("look at the log's end: no answer".to_owned()))
    }

    /// The position that the slot has passed; `None` if there is no slot.
    pub async fn confirmed(&self, target: &RelayTarget) -> Result<Option<Lsn>, Error> {
        let statement = "select confirmed_flush_lsn::text from pg_replication_slots where slot_name = $1";
        let rows = self.query("follow the events", Operation::Operate, statement, &[target.slot()]).await?;
        let position = rows.first().and_then(|row| row.get::<_, Option<&str>>(0));
        Ok(position.and_then(|position| position.parse().ok()))
    }
}

/// $1 the tables, $2 the partitions, $3 the places, $4 the transactions that wrote them.
fn insert(target: &RelayTarget, outboxes: &[Outbox], exchange: Option<&str>) -> String {
    let exchange = exchange.map_or_else(|| "null".to_owned(), literal);
    let table = |outbox: &Outbox| {
        let TableName { schema, table } = &outbox.name;
        let names: Vec<String> = outbox.columns.iter().map(|column| literal(&column.name)).collect();
        let types: Vec<String> = outbox.columns.iter().map(|column| column.type_id.to_string()).collect();
        format!(
            "select e.at, jsonb_build_object('slot', {}, 'table', jsonb_build_array({}, {}),
               'exchange', {exchange}::text, 'columns', (
                 select jsonb_agg(jsonb_build_array(c.name, c.type, c.cell) order by c.at)
                 from unnest(array[{}]::text[], array[{}]::bigint[], {}) with ordinality c(name, type, cell, at)))
               as argument
             from unnest($1, $2, $3::tid[], $4::xid[]) with ordinality e(outbox, relation, place, xid, at)
             join {} o on o.ctid = e.place and o.tableoid = e.relation and o.xmin = e.xid
             where e.outbox = {}",
            literal(target.slot()),
            literal(schema),
            literal(table),
            names.join(", "),
            types.join(", "),
            outbox.cells(),
            outbox.from(),
            outbox.oid
        )
    };
    let tables: Vec<String> = outboxes.iter().map(table).collect();
    format!(
        "insert into postrider.command (verb, argument)
         select 'replay', e.argument from ({}) e order by e.at returning id",
        tables.join(" union all ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backfill::outbox_table::Column;

    #[test]
    fn what_an_operator_wrote_is_quoted() {
        let table = |occurred_at: u32| {
            let types =
                [("id", 25), ("aggregate_type", 25), ("aggregate_id", 25), ("occurred_at", occurred_at)];
            let columns = types.map(|(name, type_id)| Column { name: name.to_owned(), type_id }).to_vec();
            Outbox::new(TableName::default_outbox(), 7, columns)
        };
        let outbox = table(1184);
        let replay = Replay {
            ids: vec!["'; drop".to_owned()],
            aggregates: vec![AggregateKey::new("order", "4'2")],
            since: Some("yesterday".to_owned()),
            until: None,
        };
        replay.check(&outbox).expect("it has what is needed");
        assert_eq!(
            replay.condition(&outbox),
            "o.\"id\"::text in ('''; drop') \
             and ((o.\"aggregate_type\" = 'order' and o.\"aggregate_id\" = '4''2')) \
             and o.\"occurred_at\" >= 'yesterday'::timestamptz"
        );
        // A text is read as a time, and a number is none.
        assert!(
            replay
                .condition(&table(1043))
                .ends_with("pg_temp.postrider_time(o.\"occurred_at\") >= 'yesterday'::timestamptz")
        );
        assert!(
            replay
                .check(&table(20))
                .is_err_and(|problem| problem.what.ends_with("no column for outbox.occurred_at"))
        );
        let without = Outbox::new(TableName::default_outbox(), 7, Vec::new());
        assert!(
            replay.check(&without).is_err_and(|problem| problem.what.ends_with("no column for outbox.id"))
        );
    }
}
