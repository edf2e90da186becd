//! Remembers that Postrider has created a slot itself.
//!
//! The record of any other slot looks the same, but another program may have moved or copied that slot. The note is a member of
//! `postrider.relay.coverage`. It has the record's `slot_lsn`, so it does not apply to a replacement of the slot.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Call this after the coverage has been recorded.
pub(crate) async fn note_creation(admin: &Admin, slot: &str) -> Result<(), Error> {
    let statement = "update postrider.relay
        set coverage = coverage || jsonb_build_object('created', slot_lsn::text) where slot = $1";
    admin.execute("record the slot", Operation::Relay, statement, slot).await.map(drop)
}

pub(super) async fn is_creation_noted(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let query = "select from postrider.relay where slot = $1 and coverage ->> 'created' = slot_lsn::text";
    admin.exists("read the slot's record", Operation::Relay, query, &[slot]).await
}
