//! Removes the data of some events from the outbox, its archive and the quarantine, and makes the relays drop those that
//! they have not stored, for `postrider erase`.

pub(super) mod messages;
pub(super) mod rows;
pub(super) mod scope;
pub(super) mod timers;

use postrider_lookup::events::EventFilter;
use postrider_lookup::events::stored::IS_ERASED;
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::roles::{OPERATOR, correct_advice};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::quarantine::spellings::{aggregate_hashes, id_spellings};
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::sql::decisions_seen::DecisionsSeen;
use postrider_postgres::sql::quote::{quoted, text_array};
use postrider_postgres::sql::state::FINAL;
use postrider_postgres::{Admin, Error, literal, preflight, source};
use serde::Serialize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use self::scope::Scope;
use crate::decisions::requests::Withdrawal;

const WHAT: &str = "erase the events";
const LOCK_ATTEMPTS: u32 = 20;
/// The most events of another relay that are named.
const NAMED_ELSEWHERE_MAX: u32 = 20;

/// The selected rows of the quarantine table.
#[derive(Clone, Debug)]
pub(crate) struct StoredRows {
    /// Their number.
    pub(crate) rows: u64,
    /// How many of them were undelivered.
    pub(crate) undelivered: u64,
    /// The distinct types of the undelivered events.
    pub(crate) undelivered_types: Vec<String>,
    /// The relays that have some of the rows, and whose tables are not recorded.
    pub(crate) unknown_relays: Vec<String>,
}

/// The matching events that a relay of other tables has stored. It may have read the configured tables in the past.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct StoredElsewhere {
    /// The relay's name.
    pub(crate) relay: String,
    /// The number of its rows that have not been erased.
    pub(crate) rows: u64,
    /// How many of them it may still send.
    pub(crate) undelivered: u64,
    /// The ids of the first few, beginning with the undelivered ones.
    pub(crate) ids: Vec<String>,
}

/// Finds the matching rows that [`erase_stored`] leaves out.
pub(crate) async fn stored_elsewhere(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
) -> Result<Vec<StoredElsewhere>, Error> {
    if scope.others.is_empty() {
        return Ok(Vec::new());
    }
    let statement = format!(
        "select q.slot, count(*) as rows, count(*) filter (where q.state not in {FINAL}) as undelivered,
           (array_remove(array_agg(coalesce(q.outbox_id, q.message_id) order by q.state in {FINAL}, q.commit_lsn, q.index),
             null))[:{NAMED_ELSEWHERE_MAX}] as ids
         from postrider.quarantine q where not {IS_ERASED} and {} and q.slot = any ({}) group by q.slot order by q.slot",
        filter.stored_condition(),
        text_array(&scope.others)
    );
    let rows = with_operator_grants(admin, query(admin, &statement, &[]).await).await?;
    let relay = |row: &Row| StoredElsewhere {
        relay: row.get("slot"),
        rows: row.get::<_, i64>("rows").cast_unsigned(),
        undelivered: row.get::<_, i64>("undelivered").cast_unsigned(),
        ids: row.get("ids"),
    };
    Ok(rows.iter().map(relay).collect())
}

/// Counts the rows that [`erase_stored`] would erase.
pub(crate) async fn count_stored(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
) -> Result<StoredRows, Error> {
    Ok(select_stored(admin, scope, filter, "null").await?.0)
}

/// Erases the matching quarantine rows, except those of other outboxes' relays. Also returns the decision.
pub(crate) async fn erase_stored(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
) -> Result<(StoredRows, Withdrawal), Error> {
    let erase = "postrider.erase(array_agg(q.slot), array_agg(q.commit_lsn), array_agg(q.index))";
    select_stored(admin, scope, filter, erase).await
}

/// Counts the matching rows `q`, and evaluates the aggregate expression `action` for them.
async fn select_stored(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
    action: &str,
) -> Result<(StoredRows, Withdrawal), Error> {
    // A repeated command waits again for the rows that the relay may still be sending.
    let is_unsettled = unsettled_rows(admin).await?;
    let statement = format!(
        "select count(*) filter (where not {IS_ERASED}) as rows, count(*) filter (where q.state not in {FINAL}) as undelivered,
           array_agg(distinct q.event_type) filter (where q.state not in {FINAL} and q.event_type is not null) as types,
           array_agg(distinct q.slot) as slots, now() as at, {action}
         from postrider.quarantine q where (not {IS_ERASED} or {is_unsettled}) and {} and q.slot <> all ({})",
        filter.stored_condition(),
        text_array(&scope.others)
    );
    let result = commit_separately(admin, || query(admin, &statement, &[])).await;
    let row = &with_operator_grants(admin, result).await?[0];
    let [rows, undelivered] = ["rows", "undelivered"].map(|column| row.get::<_, i64>(column).cast_unsigned());
    let [undelivered_types, mut unknown_relays] =
        ["types", "slots"].map(|column| row.get::<_, Option<Vec<String>>>(column).unwrap_or_default());
    unknown_relays.retain(|slot| !scope.knows_tables_of(slot));
    Ok((
        StoredRows { rows, undelivered, undelivered_types, unknown_relays },
        Withdrawal { at: row.get("at") },
    ))
}

/// An SQL condition that the relay has not reported the result of the last decision about the row `q`.
async fn unsettled_rows(admin: &Admin) -> Result<String, Error> {
    let mut terms = vec!["false".to_owned()];
    for row in query(admin, "select slot, decisions_seen::text as seen from postrider.relay", &[]).await? {
        terms.extend(DecisionsSeen::parse(row.get("seen")).map(|seen| {
            format!("q.slot = {} and {}", literal(row.get("slot")), seen.is_unsettled_sql("q.command_id"))
        }));
    }
    Ok(terms.join(" or "))
}

async fn with_operator_grants<T>(admin: &Admin, result: Result<T, Error>) -> Result<T, Error> {
    let Err(error) = result else { return result };
    let error = error.if_denied(|problem| {
        let role = quoted(&admin.server().user);
        problem.why = format!("role {role} may not erase quarantined events or timers");
        problem.cure = vec!["postrider init --roles".to_owned(), format!("grant {OPERATOR} to {role}")];
    });
    Err(Box::pin(correct_advice(admin, error, OPERATOR)).await)
}

/// The decision that makes the relays drop the matching events that they have not stored.
#[derive(Debug)]
pub(crate) struct Erasure {
    /// This is `None` if there is no relay.
    pub(crate) withdrawal: Option<Withdrawal>,
    /// The relays that may not read the decision, and therefore deliver or store the events.
    pub(crate) ignored_by: Vec<String>,
}

/// Commits an [`Erasure`].
pub(crate) async fn erase_unstored(
    admin: &Admin,
    scope: &Scope,
    filter: &EventFilter,
) -> Result<Erasure, Error> {
    let all = scope.slots();
    let ids = id_spellings(&filter.ids);
    let parameters: [Parameter<'_>; 3] = [
        (&ids, Type::TEXT_ARRAY),
        (&aggregate_hashes(&filter.aggregates), Type::BYTEA_ARRAY),
        (&all, Type::TEXT_ARRAY),
    ];
    let rows =
        commit_separately(admin, || query(admin, include_str!("queries/unstored.sql"), &parameters)).await?;
    let ignored_by = rows.iter().filter(|row| !row.get::<_, bool>("is_followed")).map(|row| row.get("slot"));
    Ok(Erasure {
        withdrawal: rows.first().map(|row| Withdrawal { at: row.get("at") }),
        ignored_by: ignored_by.collect(),
    })
}

/// Returns how many stored events stay discarded, and how many events the broker has confirmed after all. Call this after
/// [`Withdrawal::wait`].
pub(crate) async fn erasure_outcome(admin: &Admin, erasure: Withdrawal) -> Result<[u64; 2], Error> {
    let (statement, at) = (include_str!("queries/outcome.sql"), (&erasure.at as _, Type::TIMESTAMPTZ));
    let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &[at]).await?;
    let stored = |column: &str| rows.iter().map(|row| row.get::<_, i64>(column).cast_unsigned()).sum::<u64>();
    let unstored = rows
        .iter()
        .filter_map(|row| DecisionsSeen::parse(row.get("seen"))?.delivered.remove(&row.get::<_, i64>("id")));
    Ok([stored("discarded"), stored("delivered") + unstored.sum::<u64>()])
}

/// Returns the relays that have unsent events from before the erasure in `postrider.existing` or `postrider.captured`.
pub(crate) async fn relays_with_copies(
    admin: &Admin,
    scope: &Scope,
    erasure: Withdrawal,
) -> Result<Vec<String>, Error> {
    let mut slots =
        relays(admin, "select slot from postrider.relay where existing_sent < existing_rows", &[]).await?;
    if preflight::has_polling_schema(admin).await? {
        let statement = "select slot from postrider.relay where case when source = 'polling' then
            (postrider.polling_status(slot) ->> 'oldest_pending_seconds')::float8 > extract(epoch from clock_timestamp() - $1) end";
        slots.extend(relays(admin, statement, &[(&erasure.at, Type::TIMESTAMPTZ)]).await?);
    }
    slots.retain(|slot| !scope.others.contains(slot));
    Ok(slots)
}

async fn relays(admin: &Admin, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<String>, Error> {
    let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, parameters).await?;
    Ok(rows.iter().map(|row| row.get("slot")).collect())
}

async fn query(admin: &Admin, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
    source::create_helper_functions(admin, WHAT, statement).await?;
    admin.query_within(WHAT, Operation::Relay, SCAN_TIMEOUT, statement, parameters).await
}

/// Runs `statements` in a transaction, and repeats it after a lock timeout. The commit is sent only after the last answer, so
/// that the statements have no effect if the command ends meanwhile.
async fn commit_separately<F>(admin: &Admin, statements: impl Fn() -> F) -> Result<Vec<Row>, Error>
where
    F: Future<Output = Result<Vec<Row>, Error>>,
{
    let mut attempts_left = LOCK_ATTEMPTS;
    loop {
        attempts_left -= 1;
        admin.begin(WHAT).await?;
        let result = statements().await;
        let ended = admin.end(WHAT, if result.is_ok() { "commit" } else { "rollback" }).await;
        match result {
            Err(error) if attempts_left > 0 && error.is_conflict() => {}
            result => return result.and_then(|rows| ended.map(|()| rows)),
        }
    }
}
