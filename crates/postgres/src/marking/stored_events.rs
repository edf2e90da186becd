//! Finds the rows of events that were stored while marking was off, or by a release without receipts.

use postrider_relay::Role;

use super::history::History;
use super::receipts::BATCH;
use super::selection::has_new_mark;
use super::table::Table;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::prune::retry::retry_while_locked;
use crate::source::backfill::records::Records;
use crate::sql::quote::literal;
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;

const ADOPT: &str = "match the stored events with their rows";

/// Finds the rows of the stored events that have no key, by their ids. An event that fits several rows is left alone.
pub(super) async fn adopt(admin: &Admin, target: &RelayTarget, tables: &[Table<'_>]) -> Result<(), Error> {
    let slot = target.slot();
    // A decision outlives `slot forget`, which deletes its receipt. The new relay's backfill omits the row.
    let lacks_key = format!(
        "q.slot = $1 and q.row_key -> 'key' is null and q.replay_id is null
         and (q.state not in {FINAL} or $2::boolean or q.changed_at < (select created_at from postrider.relay where slot = $1))"
    );
    let is_new =
        History::read(admin, slot).await?.is_some_and(|history| has_new_mark(&history, target)).to_string();
    let any = format!("select from postrider.quarantine q where {lacks_key} limit 1");
    if retry_while_locked(admin, ADOPT, &any, &[slot, &is_new]).await?.is_empty() {
        return Ok(());
    }
    let Some(records) = Records::of(admin, target).await? else { return Ok(()) };
    let matches = tables.iter().filter_map(|table| {
        let (outbox, key) = (&table.outbox, table.unique_key()?);
        Some(format!(
            "select q.*, {} as row_key from {} o, lateral (
               select q.commit_lsn, q.index {} and {lacks_key} and (q.aggregate_id <> ({})::text) is not true) q
             where {}",
            key.of_row_with_hash(), outbox.from(), records.of_row(outbox)?, outbox.part_value(Role::AggregateId), table.mark.is_unmarked
        ))
    });
    let Some(matches) = matches.reduce(|all, one| format!("{all} union all {one}")) else { return Ok(()) };
    let batches = format!(
        "select jsonb_agg(m)::text from (
           select commit_lsn, index, jsonb_agg(row_key) -> 0 as row_key, row_number() over () / {BATCH} as batch
           from ({matches}) m group by 1, 2 having count(*) = 1) m
         group by batch"
    );
    for batch in tables[0].query(&batches, &[slot, &is_new]).await? {
        // Each task and each decision takes the same lock. One message is one transaction.
        let adopt = format!(
            "begin execute {} using {}::text, {}::text; end",
            literal(include_str!("stored_events/adopt.sql")),
            literal(slot),
            literal(batch.get(0))
        );
        let statements = format!(
            "select from postrider.relay where slot = {} for update; do {}",
            literal(slot),
            literal(&adopt)
        );
        admin.batch(ADOPT, Operation::Relay, &statements).await?;
    }
    Ok(())
}
