//! Stores each position before it is acknowledged, in `postrider.acknowledgement` (`sql/coverage.sql`).
//!
//! - A slot that is beyond the stored position was moved by another client, even if the relay was killed.
//!
//! - After a restart or a promotion the slot can be behind the stored position, and reading resumes there. That is safe
//!   because the position is written after the WAL that it refers to, and after the quarantine rows and gaps of those
//!   events. A standby, a backup or a restored server that has the position has all of that too.
//!
//! - The commit waits for the synchronous standbys. PostgreSQL can take an acknowledgement for a standby's reply, so the
//!   relay may acknowledge only what they have.

use futures_util::future::join3;
use postrider_relay::Lsn;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::relay_row;
use crate::sql::quote::literal;

const WHAT: &str = "store the slot's position";

const STORE: &str = include_str!("acknowledged/store.sql");
const STORE_LOCALLY: &str = include_str!("acknowledged/store_locally.sql");

/// How long the server waits for the synchronous standbys. It is below [`QUERY_TIMEOUT`], because the checks share the
/// connection.
const STANDBY_TIMEOUT: &str = "3s";

const NEXT_XID: &str = "pg_snapshot_xmax(pg_current_snapshot())::text::bigint as next_xid";

/// Returns the position below which every event is delivered, and stores it if necessary. If the slot is behind it, the
/// synchronous standbys have it. Call this before reading, once the recovery loop has accepted the slot.
pub async fn start_storing_positions(admin: &Admin, slot: &str) -> Result<Lsn, Error> {
    let read = format!(
        "select s.confirmed_flush_lsn::text as slot, postrider.stored_position(r.slot)::text as stored,
           case when r.acknowledged_lsn is null then postrider.stored_position(r.slot)::text end as bound
         from postrider.relay r join pg_replication_slots s on {} where r.slot = $1",
        relay_row::is_in_place()
    );
    // Without a row, another client has taken the slot since it was checked.
    let row = admin.query(WHAT, Operation::Relay, &read, &[slot]).await?.pop();
    let row = row.ok_or(Error::Standby { pid: None })?;
    let lsn = |column| row.get::<_, Option<&str>>(column)?.parse::<Lsn>().ok();
    let delivered = lsn("stored").max(lsn("slot")).unwrap_or_default();
    // A rehearsal cannot commit.
    if lsn("slot") < Some(delivered) && !admin.0.client.is_in_transaction() {
        store_position(admin, slot, None, delivered).await?;
    } else if lsn("bound") != Some(delivered) {
        let parameters = [Some(slot), Some(&*delivered.to_string()), None].map(|value| value.map(literal));
        let statements = format!("set local synchronous_commit = local; {}", block(&parameters, ""));
        admin.batch(WHAT, Operation::Relay, &statements).await?;
    }
    Ok(delivered)
}

/// Stores `position`, which the caller is about to acknowledge, and waits until the synchronous standbys have it. Fails
/// unless the slot is held by `walsender`, or is free if that is `None`.
///
/// If no other WAL was written after `position`, this returns what [`next_xid`] will return until another transaction
/// ends.
pub async fn store_position(
    admin: &Admin,
    slot: &str,
    walsender: Option<i32>,
    position: Lsn,
) -> Result<Option<i64>, Error> {
    let parameters =
        [Some(literal(slot)), Some(format!("'{position}'")), walsender.map(|pid| format!("'{pid}'"))];
    // `statement_timeout` does not apply to the commit that follows a statement, but it does to one inside a DO block. The
    // wait therefore ends even if this process is killed. Such a block must be alone in its message.
    let commit = "set local synchronous_commit = on; commit;";
    let write = block(&parameters, commit);
    let before = format!(
        "set statement_timeout = '{STANDBY_TIMEOUT}';
         select {NEXT_XID}, (pg_current_wal_insert_lsn() = '{position}')::integer as is_at_end"
    );
    let after = format!("set statement_timeout = 0; select {NEXT_XID}");
    let client = &admin.0.client.raw;
    let answers = async {
        // The three messages are sent at once, so no other statement comes between them.
        let (before, written, after) =
            join3(client.simple_query(&before), client.batch_execute(&write), client.simple_query(&after))
                .await;
        written?;
        Ok((before?, after?))
    };
    let (before, after) = admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, answers).await?;
    let expected = number(&before, "next_xid").filter(|_| number(&before, "is_at_end") == Some(1));
    Ok(number(&after, "next_xid").filter(|next| expected == Some(next - 1)))
}

/// Like [`store_position`], but without its result. If the server has no synchronous standby, nothing has to limit the commit's
/// duration. One prepared statement is then enough, which takes a fraction of the CPU time.
pub async fn store_busy_position(
    admin: &Admin,
    slot: &str,
    walsender: i32,
    position: Lsn,
) -> Result<(), Error> {
    let (statement, text) = (admin.prepared(WHAT, STORE_LOCALLY).await?, position.to_string());
    let execution = async { admin.0.client.raw.execute(&statement, &[&slot, &text, &walsender]).await };
    if admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, execution).await? > 0 {
        return Ok(());
    }
    store_position(admin, slot, Some(walsender), position).await.map(drop)
}

/// The id after that of the latest transaction that has ended.
pub async fn next_xid(admin: &Admin) -> Result<i64, Error> {
    Ok(admin.query(WHAT, Operation::Relay, &format!("select {NEXT_XID}"), &[]).await?[0].get("next_xid"))
}

/// A DO block that runs [`STORE`] with the literals in `parameters`, fails unless it has found a row, and then runs
/// `ending`.
fn block(parameters: &[Option<String>; 3], ending: &str) -> String {
    let [slot, position, walsender] = parameters.each_ref().map(|value| value.as_deref().unwrap_or("null"));
    let body = format!(
        "declare
           rows bigint;
         begin
           execute {} using {slot}::text, {position}::pg_lsn, {walsender}::integer;
           get diagnostics rows = row_count;
           if rows = 0 then
             raise 'the slot has changed hands, or its row in postrider.relay was not updated';
           end if;
           {ending}
         end",
        literal(STORE)
    );
    format!("do {}", literal(&body))
}

/// Reads a column of the only row in `messages`.
fn number(messages: &[SimpleQueryMessage], column: &str) -> Option<i64> {
    messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(column)?.parse().ok(),
        _ => None,
    })
}
