//! The signals with which an active relay finds a standby that can publish.
//!
//! The active relay makes a *request*, and a standby answers with an *offer*. Each signal is a shared advisory lock that a
//! transaction holds for a few seconds. It therefore needs no table and no privilege, writes no WAL, blocks nobody, and
//! works through a pooler. The signals are only advice: the slot or the lease still decides which relay is active.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// How long a signal lasts. It is below the timeout of queries, which may be waiting for a pooler's only connection.
pub const SIGNAL_DURATION: Duration = Duration::from_secs(3);
/// How often a request looks for an offer.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The first keys of the locks. The second is a hash of the slot's name. Other releases use them, so they must not change.
const REQUEST: i32 = 1_886_548_837;
const OFFER: i32 = 1_886_548_838;

const WHAT: &str = "signal to the other relays";

/// Makes a request, and returns whether a standby has answered it within [`SIGNAL_DURATION`]. After an error, close the
/// connection.
pub async fn request(admin: &Admin, slot: &str) -> Result<bool, Error> {
    begin_signal(admin, REQUEST, slot).await?;
    let (end, mut is_offered) = (Instant::now() + SIGNAL_DURATION, false);
    while !is_offered && Instant::now() < end {
        sleep(LOOK_EVERY).await;
        is_offered = is_signalled(admin, OFFER, slot).await?;
    }
    admin.end(WHAT, "rollback").await?;
    Ok(is_offered)
}

/// Whether the active relay is making a request.
pub async fn is_requested(admin: &Admin, slot: &str) -> Result<bool, Error> {
    is_signalled(admin, REQUEST, slot).await
}

/// Makes an offer, and returns when it has ended. After an error, close the connection.
pub async fn offer(admin: &Admin, slot: &str) -> Result<(), Error> {
    begin_signal(admin, OFFER, slot).await?;
    sleep(SIGNAL_DURATION).await;
    admin.end(WHAT, "rollback").await
}

async fn begin_signal(admin: &Admin, key: i32, slot: &str) -> Result<(), Error> {
    admin.begin(WHAT).await?;
    let statement = format!("select pg_advisory_xact_lock_shared({key}, hashtext($1))");
    admin.execute(WHAT, Operation::Relay, &statement, slot).await.map(drop)
}

async fn is_signalled(admin: &Admin, key: i32, slot: &str) -> Result<bool, Error> {
    let statement = format!(
        "select from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
         where l.locktype = 'advisory' and l.classid = {key} and l.objid = hashtext($1)::oid and l.objsubid = 2"
    );
    admin.exists(WHAT, Operation::Relay, &statement, &[slot]).await
}
