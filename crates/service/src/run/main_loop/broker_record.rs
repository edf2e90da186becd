//! Records the broker to which the relay publishes, and stops the relay before it publishes to another.
//!
//! A source makes the same comparison before it opens a session. If the broker has a new address and is down at that time, only
//! the publisher's first connection can decide.

use std::time::Duration;

use postrider_postgres::preflight::identity::{Broker, Comparison, Identity};
use postrider_postgres::{Admin, FatalProblem};
use tokio::task::JoinSet;
use tracing::warn;

/// The first pause between attempts to record the broker. Most locks on the relay's row last no longer.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause. The attempts continue until `init` has upgraded the schema.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What one session knows about its broker.
pub(super) struct BrokerRecord {
    recorded: Identity,
    connected: Broker,
    /// A write has been started in this session.
    has_written: bool,
    writes: JoinSet<()>,
}

impl BrokerRecord {
    pub(super) fn new(recorded: Identity, connected: Broker) -> Self {
        Self { recorded, connected, has_written: false, writes: JoinSet::new() }
    }

    /// Compares the broker that has announced `cluster_name` with the record, and adds it through `admin` if that is given.
    pub(super) fn check(
        &mut self,
        slot: &str,
        cluster_name: &str,
        admin: Option<&Admin>,
    ) -> Result<(), Box<FatalProblem>> {
        let is_new = self.connected.add_name(cluster_name);
        if let Comparison::Different(problem) = self.recorded.compare(slot, &self.connected) {
            return Err(Box::new(problem));
        }
        if let Some(admin) = admin.filter(|_| is_new || !self.has_written) {
            self.has_written = true;
            while self.writes.try_join_next().is_some() {}
            self.writes.spawn(write(admin.clone(), slot.to_owned(), self.connected.clone()));
        }
        Ok(())
    }
}

async fn write(admin: Admin, slot: String, connected: Broker) {
    let mut pause = PAUSE_MIN;
    loop {
        match Identity::note_connection(&admin, &slot, &connected).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) if error.is_conflict() => {}
            Err(error) => {
                return warn!("the broker is not recorded until the next session: failed to {error}");
            }
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}
