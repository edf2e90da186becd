//! Remembers that `init` has recorded a slot which another program has created.
//!
//! The record of such a slot looks like that of a new one, but the other program may have moved or copied the slot. The note is
//! a member of `postrider.relay.coverage`. It has the record's `slot_lsn`, so it does not apply to a replacement of the slot.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Call this after the coverage has been recorded.
pub(crate) async fn note_takeover(admin: &Admin, slot: &str) -> Result<(), Error> {
    let statement = "update postrider.relay
        set coverage = coverage || jsonb_build_object('taken_over', slot_lsn::text) where slot = $1";
    admin.execute("record the slot", Operation::Relay, statement, slot).await.map(drop)
}

pub(super) async fn is_taken_over(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let query = "select from postrider.relay where slot = $1 and coverage ->> 'taken_over' = slot_lsn::text";
    admin.exists("read the slot's record", Operation::Relay, query, &[slot]).await
}
