//! The requests with which `postrider consumers start` pauses the relay.

use std::time::{Duration, Instant};

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error};
use tokio::time::sleep;

const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until no other command pauses the relay, so that no event waits for several pauses in a row. The turn lasts until the
/// returned connection is dropped. A command that hangs is given up on after `limit`, by when its pause is over.
pub(crate) async fn take_turn(admin: &Admin, slot: &str, limit: Duration) -> Result<Option<Admin>, Error> {
    let (what, holder, began) = ("wait for other pauses", admin.second_connection().await?, Instant::now());
    // A pooler keeps the session for this client only while a transaction is open.
    holder.begin(what).await?;
    let statement = "select where pg_try_advisory_xact_lock(hashtextextended('postrider pause ' || $1, 0))";
    let is_locked = loop {
        let is_locked = holder.exists(what, Operation::Operate, statement, &[slot]).await?;
        if is_locked || began.elapsed() >= limit {
            break is_locked;
        }
        sleep(LOCK_INTERVAL).await;
    };
    // An open portal would keep its snapshot, and so hold back vacuum.
    check_lock(&holder).await?;
    holder.start_heartbeat();
    Ok(is_locked.then_some(holder))
}

/// Fails if the connection that holds a lock has been lost.
pub(crate) async fn check_lock(holder: &Admin) -> Result<(), Error> {
    holder.batch("keep the consumer's lock", Operation::Operate, "select").await
}

/// Asks the relay to pause, and returns the id of the request. The relay gets it from its source, so the row is not kept.
pub(crate) async fn request_pause(admin: &Admin, slot: &str, ms: u128) -> Result<i64, Error> {
    let what = "ask the relay to pause";
    let insert = "insert into postrider.command (verb, argument)
        values ('pause', jsonb_build_object('slot', $1, 'ms', $2::bigint)) returning id";
    admin.begin(what).await?;
    let id: i64 = admin.query(what, Operation::Operate, insert, &[slot, &ms.to_string()]).await?[0].get("id");
    admin.batch(what, Operation::Operate, &format!("delete from postrider.command where id = {id}")).await?;
    admin.end(what, "commit").await?;
    Ok(id)
}

/// Ends a pause. The relay follows it like a replay, and reads the cancellations of those from the table.
pub(crate) async fn cancel_pause(admin: &Admin, slot: &str, id: i64) -> Result<(), Error> {
    let statement = "insert into postrider.command (verb, argument)
        values ('cancel_replay', jsonb_build_object('slot', $1, 'from', $2::bigint, 'to', $2::bigint))";
    admin
        .query("end the relay's pause", Operation::Operate, statement, &[slot, &id.to_string()])
        .await
        .map(drop)
}

/// Identifies the session of the active relay, if there is one.
pub(crate) async fn active_session(admin: &Admin, slot: &str) -> Result<Option<String>, Error> {
    let statement = "select postrider.active_session($1)";
    Ok(admin.query("identify the active relay", Operation::Operate, statement, &[slot]).await?[0].get(0))
}
