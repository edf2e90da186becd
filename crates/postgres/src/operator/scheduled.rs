//! Queries behind `postrider scheduled`. Scheduled events are rows of `postrider.quarantine`.

use postrider_relay::{OperatorAction, Position};

use super::filter::{Condition, Filter, pending};
use super::quarantine_view::{ParkedEvent, document, event_json, unreadable};
use super::requests::SubmittedRequest;
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::sql::position::position;
use crate::sql::state::RowState::Scheduled;

const WHAT: &str = "list the scheduled events";

fn pending_rows(slot: &str, filter: &Filter) -> Condition {
    let mut condition = Condition::of(slot, filter);
    condition.require(&pending());
    condition
}

impl Admin {
    /// Returns the positions of the `rows` matching events that are due first.
    #[doc(hidden)]
    pub async fn scheduled_positions(
        &self,
        slot: &str,
        filter: &Filter,
        rows: u64,
    ) -> Result<Vec<Position>, Error> {
        let condition = pending_rows(slot, filter);
        let statement = format!(
            "select q.commit_lsn, q.index from postrider.quarantine q
             where {} order by q.due_at, q.commit_lsn, q.index limit {}",
            condition.text(),
            i64::try_from(rows).unwrap_or(i64::MAX)
        );
        let found = self.query_quarantine(WHAT, &statement, &condition).await?;
        found.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)
    }

    /// Returns the events at these positions that are still scheduled, each with its due time in RFC 3339 format.
    #[doc(hidden)]
    pub async fn scheduled_events(
        &self,
        slot: &str,
        positions: &[Position],
    ) -> Result<Vec<(ParkedEvent, String)>, Error> {
        let mut condition = Condition::of_slot(slot);
        condition.at_positions(positions);
        let statement = format!(
            r#"select {}, coalesce(to_char(q.due_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), q.due_at::text, '')
               from postrider.quarantine q where {} and q.state = {Scheduled} order by q.due_at, q.commit_lsn, q.index"#,
            event_json(Some(1024)),
            condition.text()
        );
        let found = self.query_quarantine(WHAT, &statement, &condition).await?;
        found.iter().map(|row| Ok((document(row, 0)?, row.get(1)))).collect()
    }

    /// Asks the relay to send the matching events at once.
    #[doc(hidden)]
    pub async fn send_scheduled(&self, slot: &str, filter: &Filter) -> Result<SubmittedRequest, Error> {
        self.submit_rows(slot, OperatorAction::Retry, filter, &pending()).await
    }

    /// Cancels the matching events, unless `dry_run` is set. Returns their number, and how many of them cannot be
    /// cancelled because their outbox table has no id column.
    #[doc(hidden)]
    pub async fn cancel_scheduled(
        &self,
        slot: &str,
        filter: &Filter,
        dry_run: bool,
    ) -> Result<(u64, u64), Error> {
        let condition = pending_rows(slot, filter);
        let insert = ", cancelled as (insert into postrider.cancellation (outbox_id)
            select distinct outbox_id from chosen where outbox_id is not null)";
        let statement = format!(
            "with chosen as (select q.outbox_id from postrider.quarantine q where {}){}
             select count(*), count(*) - count(outbox_id) from chosen",
            condition.text(),
            if dry_run { "" } else { insert }
        );
        let found = self.query_quarantine("cancel the events", &statement, &condition).await?;
        let number = |column| found.first().map_or(0, |row| row.get::<_, i64>(column).cast_unsigned());
        Ok((number(0), number(1)))
    }
}
