//! Reads the settings that a relay and `init` have recorded, so that a command can compare its own.

use super::record::Record;
pub use super::record::Settings;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// The recorded settings of one relay.
#[derive(Clone, Debug, Default)]
pub struct Recorded {
    /// Those of the last relay that has had the slot or the lease. `None` if none has, or if it has recorded none.
    pub relay: Option<Settings>,
    /// Those of the last `init`, until a relay with new settings takes over.
    pub init: Settings,
    /// The last relay was of release 0.14 or earlier.
    pub is_earlier_release: bool,
    /// No relay has had a session since this database was restored or copied, or since its server has started. A relay of an
    /// [earlier release](Self::is_earlier_release) does not record its sessions, so this is true even while it runs.
    pub has_moved: bool,
}

impl Recorded {
    /// Reads the record of a relay. The table `postrider.relay` must exist.
    pub async fn read(admin: &Admin, slot: &str) -> Result<Self, Error> {
        let Some(record) = Record::read(admin, slot).await? else { return Ok(Self::default()) };
        let is_earlier_release = record.is_of_earlier_release();
        let last_database = record.settings.as_ref().map(|relay| &relay.database);
        Ok(Self {
            has_moved: last_database.map_or(is_earlier_release, |database| *database != record.database),
            // After a rollback, the settings are still those of the later release's relay.
            relay: record.settings.filter(|_| !is_earlier_release).map(|relay| relay.values),
            init: record.init_settings.unwrap_or_default(),
            is_earlier_release,
        })
    }

    /// Makes [`Self::has_moved`] false, as a relay's next session does.
    pub async fn confirm_database(admin: &Admin, slot: &str) -> Result<(), Error> {
        let Some(record) = Record::read(admin, slot).await? else { return Ok(()) };
        if record.settings.is_none() && !record.is_of_earlier_release() {
            return Ok(());
        }
        let statement = "update postrider.relay set coverage = jsonb_set(coverage, '{settings}',
            jsonb_build_object('values', coalesce(coverage #> '{settings, values}', '{}'), 'database', $2::text)) where slot = $1";
        admin
            .execute_with(
                "record the relay's database",
                Operation::Relay,
                statement,
                &[slot, &record.database],
            )
            .await
            .map(drop)
    }
}
