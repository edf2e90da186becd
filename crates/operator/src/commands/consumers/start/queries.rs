//! The requests of `postrider consumers start`: the relay's pauses, and the claim on a queue that has only part of the history.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error};

/// Keeps other commands from starting the consumer of this queue, until the returned connection is dropped. Returns `None` if
/// one is doing so.
pub(crate) async fn lock(admin: &Admin, queue: &str) -> Result<Option<Admin>, Error> {
    let (what, holder) = ("lock the consumer", admin.second_connection().await?);
    // A pooler keeps the session for this client only while a transaction is open.
    holder.begin(what).await?;
    let statement =
        "select where pg_try_advisory_xact_lock(hashtextextended('postrider consumers start ' || $1, 0))";
    let is_locked = holder.exists(what, Operation::Operate, statement, &[queue]).await?;
    // An open portal would keep its snapshot, and so hold back vacuum.
    check_lock(&holder).await?;
    holder.start_heartbeat();
    Ok(is_locked.then_some(holder))
}

/// Fails if the connection from [`lock`] has been lost.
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

/// Identifies the session of the active relay, if there is one.
pub(crate) async fn active_session(admin: &Admin, slot: &str) -> Result<Option<String>, Error> {
    let statement = "select postrider.active_session($1)";
    Ok(admin.query("identify the active relay", Operation::Operate, statement, &[slot]).await?[0].get(0))
}

/// Records that the consumer is not started, and that its queue is about to be created for the history. To the relay, the row is
/// a pause without a length.
pub(crate) async fn claim(admin: &Admin, slot: &str, name: &str, queue: &str) -> Result<(), Error> {
    let statement = "
        with unstarted as (update postrider.consumer set started = false where slot = $1 and name = $2)
        insert into postrider.command (verb, argument) values ('pause', jsonb_build_object('slot', $1, 'ms', 0, 'queue', $3))";
    admin.query("record the start", Operation::Operate, statement, &[slot, name, queue]).await.map(drop)
}

const CLAIMS: &str =
    "from postrider.command where verb = 'pause' and argument ->> 'slot' = $1 and argument ->> 'queue' = $2";

/// Whether an unfinished start has created the queue.
pub(crate) async fn is_claimed(admin: &Admin, slot: &str, queue: &str) -> Result<bool, Error> {
    admin
        .exists(
            "look for an unfinished start",
            Operation::Operate,
            &format!("select {CLAIMS}"),
            &[slot, queue],
        )
        .await
}

pub(crate) async fn release(admin: &Admin, slot: &str, queue: &str) -> Result<(), Error> {
    admin
        .query("finish the start", Operation::Operate, &format!("delete {CLAIMS}"), &[slot, queue])
        .await
        .map(drop)
}
