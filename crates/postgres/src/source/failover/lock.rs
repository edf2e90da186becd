//! The advisory lock that keeps other relays away from a slot while one of them repairs it.
//!
//! The slot cannot serve that purpose, because it is missing or inactive until the repair is complete.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

const KEY: &str = "hashtextextended('postrider recover ' || $1, 0)";

/// Takes the lock for `slot`, or fails with [`Error::Standby`]. It is released by [`unlock_recovery()`] or when
/// the connection closes.
pub async fn lock_recovery(admin: &Admin, slot: &str) -> Result<(), Error> {
    // The keepalives free the lock within a minute if this host disappears.
    let statement = format!(
        "select set_config('tcp_keepalives_idle', '10', false), set_config('tcp_keepalives_interval', '5', false)
         where pg_try_advisory_lock({KEY})"
    );
    let locked = admin.execute("take the recovery lock", Operation::Relay, &statement, slot).await? > 0;
    if locked { Ok(()) } else { Err(Error::Standby { pid: None }) }
}

/// Releases the lock taken by [`lock_recovery()`].
pub async fn unlock_recovery(admin: &Admin, slot: &str) -> Result<(), Error> {
    let statement = format!("select pg_advisory_unlock({KEY})");
    admin.execute("release the recovery lock", Operation::Relay, &statement, slot).await.map(drop)
}
