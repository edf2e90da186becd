//! Looks up many message ids in one consumer's inbox, for `postrider verify`.

use std::collections::HashMap;

use tokio_postgres::types::Type;

use super::deferred::{may_exist, with_select_grant};
use crate::connect::admin::Admin;
use crate::connect::client::{Parameter, text_parameters};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::prune::inbox::query_by_index;

const WHAT: &str = "read the inbox";

/// The duplicate window of a consumer that has no row in `postrider.inbox_window`; see `inbox_duplicate_window`.
const DEFAULT_WINDOW_US: i64 = 22 * 86_400 * 1_000_000;

/// The size of a table needs no privilege, and shows that no consumer has a window of its own.
const WINDOW_ACCESS: &str =
    "select pg_relation_size(oid) = 0 as is_empty, has_table_privilege(oid, 'select') as is_readable
    from to_regclass('postrider.inbox_window') oid where oid is not null";
const WINDOW: &str =
    "select (extract(epoch from redelivery + resubmission + replay) * 1000000)::bigint as window_us
    from postrider.inbox_window where consumer = $1";

/// What an inbox has of a message. If several sources have used its id, the greatest state counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InboxState {
    /// An attempt has begun, or an operator has allowed another.
    Begun,
    /// Its last attempt has failed.
    Failed,
    /// It is in `postrider.inbox_deferred`.
    Deferred,
    /// It was handled, or an operator has discarded it.
    Completed,
}

/// The inbox of one consumer.
pub struct InboxLookup<'a> {
    admin: &'a Admin,
    consumer: &'a str,
    /// Pruning keeps at least this period before the latest completion. `None` if the role may not read it.
    window_us: Option<i64>,
}

impl<'a> InboxLookup<'a> {
    /// Returns `None` if the inbox, which must exist, has no row and no deferred message of this consumer.
    pub async fn open(admin: &'a Admin, consumer: &'a str) -> Result<Option<Self>, Error> {
        let operation = Operation::ReadInbox;
        let has_rows = async |table: &str| {
            let statement = format!("select from postrider.{table} where consumer = $1 limit 1");
            let rows =
                query_by_index(admin, WHAT, operation, &statement, &text_parameters(&[consumer])).await?;
            Ok::<_, Error>(!rows.is_empty())
        };
        let is_known = has_rows("inbox").await?
            || may_exist(admin).await?
                && has_rows("inbox_deferred").await.map_err(|error| with_select_grant(error, admin))?;
        if !is_known {
            return Ok(None);
        }
        let window_us = match admin.query(WHAT, operation, WINDOW_ACCESS, &[]).await?.first() {
            Some(access) if access.get("is_readable") => {
                let own = admin.query(WHAT, operation, WINDOW, &[consumer]).await?;
                Some(own.first().map_or(DEFAULT_WINDOW_US, |row| row.get("window_us")))
            }
            Some(access) if access.get("is_empty") => Some(DEFAULT_WINDOW_US),
            _ => None,
        };
        Ok(Some(Self { admin, consumer, window_us }))
    }

    /// Returns the state of those message ids that the inbox has, under any source.
    pub async fn states(&self, ids: &[&str]) -> Result<HashMap<String, InboxState>, Error> {
        let mut states = HashMap::new();
        if ids.is_empty() {
            return Ok(states);
        }
        let parameters: [Parameter<'_>; 2] = [(&self.consumer, Type::TEXT), (&ids, Type::TEXT_ARRAY)];
        let query =
            |statement| query_by_index(self.admin, WHAT, Operation::ReadInbox, statement, &parameters);
        // A deferred message is deleted only after its row is completed, so in this order one of the two is found.
        if may_exist(self.admin).await? {
            let rows = query(include_str!("inbox_lookup/deferred.sql")).await;
            let rows = rows.map_err(|error| with_select_grant(error, self.admin))?;
            states.extend(rows.iter().map(|row| (row.get("message_id"), InboxState::Deferred)));
        }
        for row in query(include_str!("inbox_lookup/by_ids.sql")).await? {
            let state = match row.get("status") {
                "completed" => InboxState::Completed,
                "failed" => InboxState::Failed,
                _ => InboxState::Begun,
            };
            let known = states.entry(row.get("message_id")).or_insert(state);
            *known = state.max(*known);
        }
        Ok(states)
    }

    /// Whether the consumer's duplicate window could be read. Otherwise [`Self::pruned`] assumes that it is zero.
    pub fn knows_window(&self) -> bool {
        self.window_us.is_some()
    }

    /// Returns a function that says whether pruning may have deleted the row of an event. Its argument is the earliest time at
    /// which the event can have been sent, if that is known. Call this after [`Self::states`], because pruning may be running.
    ///
    /// Pruning deletes the rows in the order of their completion, and keeps those of the duplicate window.
    pub async fn pruned(&self) -> Result<impl Fn(Option<i64>) -> bool + use<>, Error> {
        let (statement, consumer) = (include_str!("inbox_lookup/completions.sql"), [self.consumer]);
        let rows =
            query_by_index(self.admin, WHAT, Operation::ReadInbox, statement, &text_parameters(&consumer))
                .await?;
        let window_us = self.window_us.unwrap_or(0);
        let times = rows
            .first()
            .map(|row| (row.get::<_, i64>("oldest_us"), row.get::<_, i64>("newest_us") - window_us));
        Ok(move |sent_us: Option<i64>| {
            times.is_some_and(|(oldest_us, kept_from_us)| match sent_us {
                Some(sent_us) => sent_us < oldest_us.min(kept_from_us),
                None => oldest_us <= kept_from_us,
            })
        })
    }
}
