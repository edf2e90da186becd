//! Server settings for physical standbys that also affect the relay.

use postrider_relay::Lsn;
use serde::Deserialize;

use crate::sql::position::lsn;

/// The SQL expression that produces [`StandbyFacts`].
pub(super) const STANDBYS: &str = "jsonb_build_object(
    'application_name', current_setting('application_name'),
    'synchronous_names', current_setting('synchronous_standby_names'),
    'required_slots', (
      select coalesce(jsonb_agg(jsonb_build_object('name', n.name, 'active', s.active, 'received', s.restart_lsn)), '[]')
      from unnest(string_to_array(
        lower(translate(current_setting('synchronized_standby_slots', true), ' \"', '')), ',')) as n(name)
      left join pg_replication_slots s on s.slot_name = n.name and s.slot_type = 'physical'))";

/// The state of `synchronous_standby_names` and `synchronized_standby_slots`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct StandbyFacts {
    application_name: String,
    synchronous_names: String,
    required_slots: Vec<RequiredSlot>,
}

/// A physical slot that must receive a commit before a failover slot may stream it.
#[derive(Clone, Debug, Deserialize)]
struct RequiredSlot {
    name: String,
    /// `None` if the slot does not exist.
    active: Option<bool>,
    #[serde(deserialize_with = "lsn")]
    received: Option<Lsn>,
}

impl StandbyFacts {
    /// What to do about [`Self::unavailable`] or [`Self::lagging`].
    pub const BLOCKED_ADVICE: &str = "PostgreSQL sends the relay nothing that this standby has not received; restore \
        the standby, or remove its slot from synchronized_standby_slots and reload the configuration";
    /// What to do about [`Self::relay_is_synchronous`].
    pub const SYNCHRONOUS_ADVICE: &str = "a commit can then succeed although no real standby has it, or wait for \
        RabbitMQ; list only the real standbys by name";

    /// Describes a slot in `synchronized_standby_slots` that has no standby connected.
    pub fn unavailable(&self) -> Option<String> {
        let slot = self.required_slots.iter().find(|slot| slot.active != Some(true))?;
        Some(slot.describe(if slot.active.is_some() { "is inactive" } else { "does not exist" }))
    }

    /// Describes a slot in `synchronized_standby_slots` whose standby has not received `lsn`.
    pub fn lagging(&self, lsn: Lsn) -> Option<String> {
        Some(self.required_slots.iter().find(|slot| slot.received < Some(lsn))?.describe("lags behind"))
    }

    /// Describes the problem if `synchronous_standby_names` matches the relay's connection.
    pub fn relay_is_synchronous(&self) -> Option<String> {
        let names = &self.synchronous_names;
        let list = names.split_once('(').map_or(names.as_str(), |(_, list)| list);
        list.split([',', ')'])
            .map(|name| name.trim().trim_matches('"'))
            .any(|name| {
                name == "*" || (!name.is_empty() && name.eq_ignore_ascii_case(&self.application_name))
            })
            .then(|| {
                format!("the relay counts as a synchronous standby (synchronous_standby_names = '{names}')")
            })
    }
}

impl RequiredSlot {
    fn describe(&self, state: &str) -> String {
        format!("the physical slot {} in synchronized_standby_slots {state}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_relay_matches_a_wildcard_or_its_application_name() {
        for (names, expected) in [
            ("", false),
            ("*", true),
            ("ANY 1 (*)", true),
            ("FIRST 2 (a, \"PostRider\")", true),
            ("a, postrider", true),
            ("2 (postrider_db1, b)", false),
        ] {
            let facts = StandbyFacts {
                application_name: "postrider".to_owned(),
                synchronous_names: names.to_owned(),
                required_slots: Vec::new(),
            };
            assert_eq!(facts.relay_is_synchronous().is_some(), expected, "{names}");
        }
    }
}
