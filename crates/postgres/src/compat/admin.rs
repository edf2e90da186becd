//! The methods of [`Admin`] that have been released. Each one calls a function of the folder that does the work.

use postrider_relay::{Columns, Lsn, OperatorAction, Position, RowFilter};

use super::operations;
use crate::{
    Admin, AdvanceTo, Backfill, BackfillProgress, Continuity, DeliveredXid, Error, EventResult, Filter,
    Finding, Gap, InboxFilter, InboxRecord, InboxRow, Inspection, ParkedEvent, ParkedMessage, Payloads,
    Planned, Progress, Prunable, Pruned, RelayTarget, Replay, ReplayPlan, RequestProgress, ResultCount,
    Retention, Slot, SlotOptions, Source, SubmittedRequest, TableName, TableSample, TimelineHistory, Totals,
    Undelivered, UnsendableLock, doctor, operator, preflight, prune, setup, source,
};

// The attribute makes Clippy reject a call from this crate, which would hide a dependency between folders.
#[cfg_attr(test, deprecated(note = "call the folder's function"))]
impl Admin {
    /// Reads the state of the server, slot, publication and tables and checks their coverage. Writes nothing.
    pub async fn inspect(&self, target: &RelayTarget) -> Result<Inspection, Error> {
        preflight::inspect(self, target).await
    }

    /// The counterpart of [`Self::check`] for the polling source. The relay that has the lease also records gaps and
    /// checkpoints.
    pub async fn check_polling(&self, target: &RelayTarget, has_lease: bool) -> Result<Inspection, Error> {
        preflight::check_polling(self, target, has_lease).await
    }

    /// Runs [`Self::inspect`], [`Inspection::check`] and [`Inspection::check_privileges`], and records new gaps.
    ///
    /// A relay calls this before it connects (`walsender` is `None`) and periodically afterwards, with the pid
    /// of its walsender, which must still hold the slot.
    pub async fn check(&self, target: &RelayTarget, walsender: Option<i32>) -> Result<Inspection, Error> {
        preflight::check(self, target, walsender).await
    }

    /// Reads the recorded source. It is the WAL if nothing is recorded. Fails if the tables of polling are unusable.
    pub async fn source(&self, slot: &str) -> Result<Source, Error> {
        preflight::source(self, slot).await
    }

    /// Whether the database has polling triggers for `slot`. A schema-only dump has them without recording a source.
    pub async fn has_polling_triggers(&self, slot: &str) -> Result<bool, Error> {
        preflight::has_polling_triggers(self, slot).await
    }

    /// Fails unless `expected` is the recorded source and this connection can read it.
    pub async fn require_source(&self, slot: &str, expected: Source) -> Result<(), Error> {
        preflight::require_source(self, slot, expected).await
    }

    /// The acknowledged position, or `None` if the slot does not exist.
    pub async fn confirmed(&self, target: &RelayTarget) -> Result<Option<Lsn>, Error> {
        preflight::confirmed(self, target).await
    }

    /// A position that the relay reaches once it has delivered or quarantined all events committed so far.
    pub async fn source_end(&self, slot: &str) -> Result<Lsn, Error> {
        preflight::source_end(self, slot).await
    }

    /// The current WAL insert position.
    pub async fn wal_end(&self) -> Result<Lsn, Error> {
        preflight::wal_end(self).await
    }

    /// Counts all outbox rows, and as `sent` those that the backfill would skip.
    pub async fn count_backfill(
        &self,
        target: &RelayTarget,
        backfill: &Backfill,
    ) -> Result<BackfillProgress, Error> {
        source::count_backfill(self, target, backfill).await
    }

    /// Copies the rows of a recorded gap for a slot that already exists. Returns their number.
    pub async fn backfill_gap(&self, target: &RelayTarget, backfill: &Backfill) -> Result<u64, Error> {
        source::backfill_slot(self, target, backfill, false).await
    }

    /// Completes or abandons the backfill by deleting its copied rows and closing their gaps. Returns the
    /// progress it had made.
    pub async fn finish_backfill(&self, target: &RelayTarget) -> Result<Option<BackfillProgress>, Error> {
        source::finish_backfill(self, target).await
    }

    /// Assesses a slot that [`Inspection::check`] has rejected as replaced or recorded elsewhere.
    pub async fn assess_slot(
        &self,
        target: &RelayTarget,
        inspection: &Inspection,
    ) -> Result<Continuity, Error> {
        source::assess_slot(self, target, inspection).await
    }

    /// Records the inspected slot and, in the same statement, its gap if it has one.
    ///
    /// Returns false and changes nothing if the slot has moved or someone else has adopted it since `inspection`.
    pub async fn adopt_slot(
        &self,
        target: &RelayTarget,
        inspection: &Inspection,
        continuity: Continuity,
    ) -> Result<bool, Error> {
        source::adopt_slot(self, target, inspection, continuity).await
    }

    /// Reads the history of the server's timeline. This needs only the privilege to replicate.
    pub async fn timeline_history(&self, target: &RelayTarget) -> Result<TimelineHistory, Error> {
        source::timeline_history(self, target).await
    }

    /// Takes the lock for `slot`, or fails with [`Error::Standby`]. It is released by [`Self::unlock_recovery`] or when
    /// the connection closes.
    pub async fn lock_recovery(&self, slot: &str) -> Result<(), Error> {
        source::lock_recovery(self, slot).await
    }

    /// Releases the lock taken by [`Self::lock_recovery`].
    pub async fn unlock_recovery(&self, slot: &str) -> Result<(), Error> {
        source::unlock_recovery(self, slot).await
    }

    /// Fails if any captured row has a number that the relay has passed. [`Admin::check_polling`] looks only at recent
    /// numbers, so call this once per session.
    pub async fn check_captured_numbers(&self, target: &RelayTarget) -> Result<(), Error> {
        source::check_captured_numbers(self, target).await
    }

    /// Finds the first position from which the inactive slot can be decoded again, and records the transactions
    /// before it as a gap. The caller then advances the slot. Needs one free replication slot.
    pub async fn end_of_undecodable_wal(&self, target: &RelayTarget) -> Result<Lsn, Error> {
        source::end_of_undecodable_wal(self, target).await
    }

    /// Takes or refreshes the lock and publishes its state (see [`UnsendableLock`]). Fails with
    /// [`Error::Standby`] if another relay holds it.
    pub async fn lock_slot(&self, slot: &str, past: Option<Lsn>, is_settled: bool) -> Result<(), Error> {
        source::lock_slot(self, slot, past, is_settled).await
    }

    /// Releases the lock.
    pub async fn unlock_slot(&self) -> Result<(), Error> {
        source::unlock_slot(self).await
    }

    /// Returns the current holder of the lock, if any.
    pub async fn unsendable_lock(&self, slot: &str) -> Result<Option<UnsendableLock>, Error> {
        source::unsendable_lock(self, slot).await
    }

    /// Lists the steps of `init` without running them.
    pub async fn init_plan(&self, target: &RelayTarget, options: SlotOptions) -> Result<Vec<Planned>, Error> {
        setup::init_plan(self, target, options).await
    }

    /// Creates what is missing and upgrades what is outdated, then checks everything as [`Admin::check`] does.
    pub async fn init(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::init_with_backfill(self, target, options, None, on_progress).await
    }

    /// Like [`Self::init`], but also prepares a backfill of the rows that are older than the slot. Those rows
    /// can be identified only while the slot is being created.
    pub async fn init_with_backfill(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::init_with_backfill(self, target, options, backfill, on_progress).await
    }

    /// Lists the steps of [`Self::init_roles`] without running them.
    pub async fn roles_plan(&self, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
        setup::roles_plan_for(self, target, Source::Wal).await
    }

    /// Like [`Self::roles_plan`], for a database in which `source` is yet to be installed.
    pub async fn roles_plan_for(&self, target: &RelayTarget, source: Source) -> Result<Vec<Planned>, Error> {
        setup::roles_plan_for(self, target, source).await
    }

    /// Creates the roles of `roles.sql` and grants their privileges. Call [`Self::init`] first.
    pub async fn init_roles(
        &self,
        target: &RelayTarget,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::init_roles(self, target, on_progress).await
    }

    /// Lists the steps of [`Self::init_inbox`] without running them.
    pub async fn inbox_plan(&self) -> Result<Vec<Planned>, Error> {
        setup::inbox_plan(self).await
    }

    /// Installs or upgrades the inbox in one transaction. It needs no publication or slot.
    pub async fn init_inbox(&self, on_progress: &mut (dyn FnMut(Progress) + Send)) -> Result<(), Error> {
        setup::init_inbox(self, on_progress).await
    }

    /// Lists the steps of [`Self::init_polling`] without running them.
    pub async fn polling_plan(&self, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
        setup::polling_plan(self, target).await
    }

    /// Installs, upgrades or repairs the polling source. A relay that reads the WAL is switched to it. `backfill`
    /// selects existing rows to send first, and applies only to a new relay.
    pub async fn init_polling(
        &self,
        target: &RelayTarget,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::init_polling(self, target, backfill, on_progress).await
    }

    /// Closes the gaps for which `dismiss` returns true, without sending their rows. Returns those gaps.
    pub async fn dismiss_gaps(
        &self,
        target: &RelayTarget,
        dismiss: impl Fn(&Gap) -> bool,
    ) -> Result<Vec<Gap>, Error> {
        setup::dismiss_gaps(self, target, dismiss).await
    }

    /// Deletes the record of a slot that no longer exists, so that `prune` stops keeping rows for it. Returns
    /// false if there is no such record.
    pub async fn slot_forget(&self, slot: &str) -> Result<bool, Error> {
        setup::slot_forget(self, slot).await
    }

    /// Lists all slots of the server, sorted by name.
    pub async fn slot_list(&self) -> Result<Vec<Slot>, Error> {
        setup::slot_list(self).await
    }

    /// Creates and records the target's slot, or records an existing one if that is safe. Fails with
    /// [`Error::Stop`] if the schema or publication is missing.
    pub async fn slot_create(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::slot_create(self, target, options, on_progress).await.map(drop)
    }

    /// Drops a slot, discarding its undelivered events. Returns false if it does not exist. Its row in
    /// `postrider.relay` is kept, so that a manually created replacement is detected.
    pub async fn slot_drop(&self, slot: &str) -> Result<bool, Error> {
        setup::slot_drop(self, slot).await
    }

    /// Advances a slot, skipping the events in between. Returns its new position.
    pub async fn slot_advance(&self, slot: &str, to: AdvanceTo) -> Result<Lsn, Error> {
        setup::slot_advance(self, slot, to).await
    }

    /// Switches a polling relay to the WAL. If that fails, the relay continues to poll and the new slot is dropped.
    pub async fn switch_to_wal(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::switch_to_wal(self, target, options, on_progress).await
    }

    /// Notes the current transaction id and waits briefly for the running relays to pass it.
    ///
    /// Fails if the slot is missing, lost or replaced, because its position then proves nothing.
    pub async fn delivered_xid(&self, target: &RelayTarget) -> Result<DeliveredXid, Error> {
        prune::delivered_xid(self, target).await
    }

    /// Counts the rows that would be pruned.
    pub async fn inbox_prunable(&self, rows: &Prunable) -> Result<u64, Error> {
        prune::inbox_prunable(self, rows).await
    }

    /// Deletes one batch and returns its size. Fails if the age is inside a consumer's duplicate window.
    pub async fn inbox_prune(&self, rows: &Prunable) -> Result<u64, Error> {
        prune::inbox::delete_batch(self, rows, &mut None).await
    }

    /// Marks the delivered rows that match `filter`, and returns their number. Use a dedicated connection, and
    /// discard it after an error.
    pub async fn mark_published(
        &self,
        target: &RelayTarget,
        filter: Option<&RowFilter>,
    ) -> Result<u64, Error> {
        crate::marking::mark_published(self, target, filter).await
    }

    /// Deletes the old rows of one table, or only counts them if `dry_run` is set.
    ///
    /// It deletes a batch of rows at a time, and pauses for as long as each batch took. For the table of
    /// `sql/outbox_partitioned.sql` it drops whole partitions and creates those for the coming days.
    /// `on_progress` receives the completed and total number of batches. Use a dedicated connection: session
    /// settings are changed.
    pub async fn outbox_prune(
        &self,
        target: &RelayTarget,
        table: &TableName,
        retention: &Retention,
        delivered: DeliveredXid,
        dry_run: bool,
        on_progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<Pruned, Error> {
        let limits = prune::Limits::read(self, target, delivered).await?;
        prune::outbox_prune(self, target, table, retention, &limits, dry_run, on_progress).await
    }

    /// Commits a logical message with this prefix and content; returns once it is committed. The commit does not
    /// wait for a synchronous standby.
    pub async fn emit_canary(&self, prefix: &str, content: &str) -> Result<(), Error> {
        operator::emit_canary(self, prefix, content).await
    }

    /// Whether this database has an inbox.
    pub async fn has_inbox(&self) -> Result<bool, Error> {
        operator::has_inbox(self).await
    }

    /// Lists up to `limit` matching messages, oldest first. Of the completed ones, it takes those that were completed first.
    pub async fn inbox_rows(&self, filter: &InboxFilter, limit: u32) -> Result<Vec<InboxRow>, Error> {
        operator::inbox_rows(self, filter, limit).await
    }

    /// Returns a consumer's messages with this id, from one source or from all.
    pub async fn inbox_records(
        &self,
        consumer: &str,
        message_id: &str,
        source: Option<&str>,
    ) -> Result<Vec<InboxRecord>, Error> {
        operator::inbox_records(self, consumer, message_id, source).await
    }

    /// Resets the attempts of a message that failed or whose lease expired. Returns false if there is no such
    /// message.
    pub async fn inbox_retry(&self, consumer: &str, source: &str, message_id: &str) -> Result<bool, Error> {
        operator::inbox_retry(self, consumer, source, message_id).await
    }

    /// Deletes a message that is neither completed nor leased. Returns false if there is no such message.
    pub async fn inbox_discard(&self, consumer: &str, source: &str, message_id: &str) -> Result<bool, Error> {
        operator::inbox_discard(self, consumer, source, message_id).await
    }

    /// Describes the outbox tables and checks that the role can read them.
    pub async fn payloads(&self, target: &RelayTarget, columns: &Columns) -> Result<Payloads, Error> {
        operator::payloads(self, target, columns).await
    }

    /// Returns the payload of the event with this id: `bytea` unchanged, and other types as UTF-8 text. The
    /// outer `None` means that no table has the row. The id column should be indexed.
    pub async fn payload(&self, payloads: &Payloads, id: &str) -> Result<Option<Option<Vec<u8>>>, Error> {
        operator::payload(self, payloads, id).await
    }

    /// Returns the quoted name of the target's publication if it contains only the outbox tables and Postrider's
    /// own. Any other publication probably has other subscribers.
    pub async fn exclusive_publication(&self, target: &RelayTarget) -> Result<Option<String>, Error> {
        operator::exclusive_publication(self, target).await
    }

    /// Returns the positions of the next `rows` matching rows. Only parked and released rows count, unless
    /// `all_states` is set.
    pub async fn parked_positions(
        &self,
        slot: &str,
        filter: &Filter,
        all_states: bool,
        after: Option<Position>,
        rows: u32,
    ) -> Result<Vec<Position>, Error> {
        operator::parked_positions(self, slot, filter, all_states, after, rows).await
    }

    /// The rows at these positions, in their order.
    pub async fn parked_events(&self, slot: &str, positions: &[Position]) -> Result<Vec<ParkedEvent>, Error> {
        operator::parked_events(self, slot, positions).await
    }

    /// One row in full, with its body if that is asked for; None if there is no such row.
    pub async fn parked_message(
        &self,
        slot: &str,
        position: Position,
        body: bool,
    ) -> Result<Option<ParkedMessage>, Error> {
        operator::parked_message(self, slot, position, body).await
    }

    /// Sums up the undelivered rows that match the filter.
    pub async fn parked_totals(&self, slot: &str, filter: &Filter) -> Result<Totals, Error> {
        operator::parked_totals(self, slot, filter).await
    }

    /// Counts parked and released rows by reason, stopping at 100,000.
    pub async fn undelivered(&self, slot: &str) -> Result<Undelivered, Error> {
        operator::undelivered(self, slot).await
    }

    /// Finds the matching rows that are currently in the outbox tables.
    pub async fn plan_replay(
        &self,
        target: &RelayTarget,
        columns: &Columns,
        replay: &Replay,
    ) -> Result<ReplayPlan, Error> {
        operations::plan_replay(self, target, columns, replay).await
    }

    /// Removes the rows that `filter` rejects from the plan, and returns their number.
    pub async fn filter_replay(&self, plan: &mut ReplayPlan, filter: &RowFilter) -> Result<usize, Error> {
        plan.apply_filter(self, filter, &mut |_| {}).await
    }

    /// Submits the replay requests, optionally overriding the exchange. `on_progress` receives the number
    /// submitted.
    ///
    /// Returns the number of rows that still existed, and a WAL position that the slot passes once all of
    /// them are delivered or quarantined.
    pub async fn replay(
        &self,
        target: &RelayTarget,
        plan: &ReplayPlan,
        exchange: Option<&str>,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(u64, Lsn), Error> {
        operations::replay(self, target, plan, exchange, on_progress).await
    }

    /// Counts the replayed events that were quarantined at or after this position.
    pub async fn replays_parked(&self, target: &RelayTarget, since: Lsn) -> Result<u64, Error> {
        operations::replays_parked(self, target, since).await
    }

    /// Checks that a relay would receive requests: the slot is usable, and the publication includes
    /// `postrider.command`. With polling, that table needs its trigger.
    pub async fn check_relay_reads_requests(&self, target: &RelayTarget) -> Result<(), Error> {
        operator::check_relay_reads_requests(self, target).await
    }

    /// Applies an action to the matching rows, or asks a relay before release 0.4 to do so. A retry also sends the
    /// scheduled events that the filter names by id or position.
    pub async fn submit(
        &self,
        slot: &str,
        verb: OperatorAction,
        filter: &Filter,
    ) -> Result<SubmittedRequest, Error> {
        operator::submit(self, slot, verb, filter).await
    }

    /// Reads the relay's progress, scanning only undelivered rows.
    pub async fn request_progress(&self, request: &SubmittedRequest) -> Result<RequestProgress, Error> {
        operator::request_progress(self, request).await
    }

    /// Counts the request's events by result.
    pub async fn result_counts(&self, request: &SubmittedRequest) -> Result<Vec<ResultCount>, Error> {
        operator::result_counts(self, request).await
    }

    /// Returns the results of up to `rows` events, starting with those that did not reach the requested
    /// state.
    pub async fn event_results(
        &self,
        request: &SubmittedRequest,
        rows: u32,
    ) -> Result<Vec<EventResult>, Error> {
        operator::event_results(self, request, rows).await
    }

    /// Reads a table's definition from the catalog, which needs no privilege on the table.
    pub async fn describe_table(&self, name: &TableName) -> Result<TableSample, Error> {
        operator::describe_table(self, name).await
    }

    /// Reads the `limit` most recently written rows into `table`. This scans the table.
    pub async fn read_recent_rows(&self, table: &mut TableSample, limit: u32) -> Result<(), Error> {
        operator::read_recent_rows(self, table, limit).await
    }

    /// Runs all checks and returns the findings, most serious first. `columns` are required in every outbox
    /// table.
    pub async fn doctor(&self, target: &RelayTarget, columns: &[&str]) -> Result<Vec<Finding>, Error> {
        doctor::doctor(self, target, columns, true).await
    }

    /// Returns a warning for each `message.id` template that can give rows of different tables the same id.
    pub async fn check_message_ids(&self, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
        doctor::check_message_ids(self, target).await
    }
}
