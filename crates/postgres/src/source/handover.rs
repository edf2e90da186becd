//! The signals with which an active relay finds a standby that can publish.
//!
//! The active relay makes a *request*, and a standby answers with an *offer*. Each signal is a shared advisory lock that is
//! held for a few seconds. It therefore needs no table and no privilege, writes no WAL, and blocks nobody. The signals are
//! only advice: the slot or the lease still decides which relay is active.
//!
//! A signal is a session lock on a connection that the relay has anyway, so a handover works at a connection limit. Behind a
//! pooler, it belongs to a transaction on a connection of its own.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};

use crate::connect::admin::Admin;
use crate::connect::server_timeouts::LIMIT_IDLE_SESSION;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::literal;

/// How long a signal lasts. It is below the timeout of queries, which may be waiting for a pooler's only connection.
const SIGNAL_DURATION: Duration = Duration::from_secs(3);
/// The pause between two requests. It is shorter than an offer, so that none is missed.
const REQUEST_PAUSE: Duration = Duration::from_millis(500);
/// How often a request looks for an offer.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The first keys of the locks. The second is a hash of the slot's name. Other releases use them, so they must not change.
const REQUEST: i32 = 1_886_548_837;
const OFFER: i32 = 1_886_548_838;

const WHAT: &str = "signal to the other relays";

/// Makes requests until a standby answers. `admin` may be in use by others, outside a transaction.
pub async fn wait_for_offer(admin: &Admin, slot: &str) -> Result<(), Error> {
    let admin = &connection_for_signals(admin).await?;
    loop {
        let request = Signal::begin(admin, REQUEST, slot).await?;
        let (end, mut is_offered) = (Instant::now() + SIGNAL_DURATION, false);
        while !is_offered && Instant::now() < end {
            sleep(LOOK_EVERY).await;
            is_offered = is_signalled(admin, OFFER, slot).await?;
        }
        request.end().await?;
        if is_offered {
            return Ok(());
        }
        sleep(REQUEST_PAUSE).await;
    }
}

/// Waits until no standby is making an offer. The next one then answers a later request.
pub async fn wait_for_end_of_offers(admin: &Admin, slot: &str) -> Result<(), Error> {
    let admin = &connection_for_signals(admin).await?;
    while is_signalled(admin, OFFER, slot).await? {
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

/// Whether the active relay is making a request.
pub async fn is_requested(admin: &Admin, slot: &str) -> Result<bool, Error> {
    is_signalled(admin, REQUEST, slot).await
}

/// Makes an offer, and returns when it has ended. `admin` may be in use by others, outside a transaction.
pub async fn offer(admin: &Admin, slot: &str) -> Result<(), Error> {
    let admin = &connection_for_signals(admin).await?;
    let offer = Signal::begin(admin, OFFER, slot).await?;
    sleep(SIGNAL_DURATION).await;
    offer.end().await
}

async fn connection_for_signals(admin: &Admin) -> Result<Admin, Error> {
    if admin.0.client.pooled { admin.second_connection().await } else { Ok(admin.clone()) }
}

/// A signal that is being given. Dropping it also ends it.
struct Signal<'a> {
    admin: &'a Admin,
    /// The statements that release the lock, until they have succeeded.
    release: Option<String>,
}

impl<'a> Signal<'a> {
    async fn begin(admin: &'a Admin, key: i32, slot: &str) -> Result<Self, Error> {
        let keys = format!("{key}, hashtext({})", literal(slot));
        let (lock, release) = if admin.0.client.pooled {
            admin.begin(WHAT).await?;
            (format!("select pg_advisory_xact_lock_shared({keys})"), "rollback".to_owned())
        } else {
            (
                format!("select pg_advisory_lock_shared({keys}), {LIMIT_IDLE_SESSION}"),
                format!("select pg_advisory_unlock_shared({keys}); set idle_session_timeout = 0"),
            )
        };
        let signal = Self { admin, release: Some(release) };
        admin.execute_with(WHAT, Operation::Relay, &lock, &[]).await?;
        Ok(signal)
    }

    async fn end(mut self) -> Result<(), Error> {
        self.admin.batch(WHAT, Operation::Relay, self.release.as_deref().unwrap_or_default()).await?;
        self.release = None;
        Ok(())
    }
}

impl Drop for Signal<'_> {
    fn drop(&mut self) {
        if let Some(release) = &self.release {
            // The first poll sends the statements.
            let _ = self.admin.0.client.raw.batch_execute(release).now_or_never();
        }
    }
}

async fn is_signalled(admin: &Admin, key: i32, slot: &str) -> Result<bool, Error> {
    let statement = format!(
        "select from pg_locks l join pg_database d on d.oid = l.database and d.datname = current_database()
         where l.locktype = 'advisory' and l.classid = {key} and l.objid = hashtext($1)::oid and l.objsubid = 2"
    );
    admin.exists(WHAT, Operation::Relay, &statement, &[slot]).await
}
