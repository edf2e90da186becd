//! Executes the unapplied discard requests that will never arrive, because their slot was lost or moved.
//!
//! `quarantine/unapplied.rs` says where such requests come from, and executes those that do arrive.

use std::time::Duration;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::state::RowState::Discarded;
use crate::sql::state::UNDELIVERED;
use crate::sql::text::{Sql, sql};

/// A request can name every row of the quarantine.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A request is out of the slot's reach if its rows were chosen before the slot's position, or in the WAL of another
/// cluster. One that was executed has no undelivered rows left, and one from well before the checkpoint was executed.
static DISCARD: Sql = sql! {"
with requests as materialized (
  select c.*, b.before from postrider.command c, postrider.relay r,
    lateral (select case when c.argument ->> 'before' ~ '^[0-9A-F]+/[0-9A-F]+$' then c.argument ->> 'before' end::pg_lsn) b (before)
  where c.verb = 'discard' and c.argument ->> 'slot' = $1 and r.slot = $1 and b.before is not null
    and (c.requested_at < r.confirmed_at - interval '1 hour') is not true
    and not exists (select from pg_replication_slots s where s.slot_name = $1 and s.wal_status <> 'lost'
      and b.before between s.confirmed_flush_lsn and pg_current_wal_insert_lsn())),
named as materialized (
  select q.place, c.id, c.requested_by from requests c, lateral (
    select q.* from jsonb_array_elements_text(c.argument -> 'aggregates') k, lateral (
      select ctid as place, parked_at from postrider.quarantine
      where slot = $1 and aggregate_key = decode(k, 'hex') and state in {UNDELIVERED} and scope = 'key'
        and commit_lsn < c.before offset 0) q
    union all
    select q.* from jsonb_array_elements_text(c.argument -> 'positions') p, lateral (
      select ctid, parked_at from postrider.quarantine
      where slot = $1 and commit_lsn = substring(p from '^(.*)/')::pg_lsn and index = split_part(p, '/', 3)::bigint
        and state in {UNDELIVERED} offset 0) q) q
  where q.parked_at <= c.requested_at)
update postrider.quarantine q set state = {Discarded}, command_lsn = null, command_index = null, command_id = n.id,
  changed_by = n.requested_by, changed_at = now()
from named n where q.ctid = n.place"};

/// No relay may be streaming from the slot, and its rows must still have the positions that the requests name.
pub(crate) async fn execute_lost_discards(admin: &Admin, slot: &str) -> Result<(), Error> {
    let parameters = text_parameters(std::slice::from_ref(&slot));
    match admin
        .query_within("execute lost discard requests", Operation::Relay, TIMEOUT, &DISCARD, &parameters)
        .await
    {
        // Anyone who may submit requests can write a malformed one, which must not keep the relay from starting.
        Err(error) if error.is_about_a_value() => {
            tracing::warn!("failed to {error}");
            Ok(())
        }
        result => result.map(drop),
    }
}
