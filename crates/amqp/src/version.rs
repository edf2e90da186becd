//! Reads the broker's version from the handshake, because lapin does not keep it.

use std::sync::{Arc, OnceLock};

use lapin::protocol::{AMQPClass, connection, parse_class};

/// Where a connection's filter leaves the version.
pub(crate) type VersionSlot = Arc<OnceLock<String>>;

tokio::task_local! {
    static OBSERVER: VersionSlot;
}

/// Runs `connecting`, and also returns the version of the first broker that it reaches through this crate.
///
/// The future may be the application's own, which returns only a [`lapin::Connection`].
pub async fn with_server_version<T>(connecting: impl Future<Output = T>) -> (T, Option<String>) {
    let slot = VersionSlot::default();
    let connected = OBSERVER.scope(Arc::clone(&slot), connecting).await;
    (connected, slot.get().cloned())
}

/// Returns the slot of the enclosing [`with_server_version`], if there is one.
pub(crate) fn observer() -> Option<VersionSlot> {
    OBSERVER.try_with(Arc::clone).ok()
}

/// Reads the version from the payload of `connection.start`.
pub(crate) fn parse(payload: &[u8]) -> Option<String> {
    let (_, AMQPClass::Connection(connection::AMQPMethod::Start(start))) = parse_class(payload).ok()? else {
        return None;
    };
    Some(start.server_properties.inner().get("version")?.as_long_string()?.to_string())
}
