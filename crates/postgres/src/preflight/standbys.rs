//! Server settings for physical standbys that also affect the relay.

use postrider_relay::Lsn;
use serde::Deserialize;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Outage};
use crate::sql::position::lsn;

/// The SQL expression that produces [`StandbyFacts`]. Without `pg_read_all_stats`, the state of a walsender is null.
pub(super) const STANDBYS: &str = "jsonb_build_object(
    'application_name', current_setting('application_name'),
    'synchronizes_slots', current_setting('sync_replication_slots', true) is not distinct from 'on',
    'synchronous_names', current_setting('synchronous_standby_names'),
    'streaming', case when current_setting('synchronous_standby_names') <> '' and not pg_is_in_recovery() then array(
      select application_name from pg_stat_replication where application_name <> current_setting('application_name')
        and (state is null and application_name <> 'pg_basebackup'
          or (state in ('streaming', 'stopping') and flush_lsn is not null))) end,
    'required_slots', (
      select coalesce(jsonb_agg(jsonb_build_object('name', n.name, 'active', s.active, 'received', s.restart_lsn)), '[]')
      from unnest(string_to_array(
        lower(translate(current_setting('synchronized_standby_slots', true), ' \"', '')), ',')) as n(name)
      left join pg_replication_slots s on s.slot_name = n.name and s.slot_type = 'physical'))";

/// The state of `synchronous_standby_names`, `synchronized_standby_slots` and `sync_replication_slots`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct StandbyFacts {
    application_name: String,
    synchronous_names: String,
    /// The names of the connected standbys. `None` if commits wait for none.
    streaming: Option<Vec<String>>,
    required_slots: Vec<RequiredSlot>,
    #[serde(default)]
    synchronizes_slots: bool,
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
    pub const SYNCHRONOUS_ADVICE: &str = "the relay confirms no commit in place of a real standby, but it acknowledges \
        only what they have received and can delay a commit briefly; list only the real standbys by name";
    /// What to do about [`Self::missing_synchronous`].
    pub const MISSING_ADVICE: &str = "commits wait for it, including those of the relay; restore the standby, or change \
        synchronous_standby_names and reload the configuration";

    /// Describes a slot in `synchronized_standby_slots` that has no standby connected.
    pub fn unavailable(&self) -> Option<String> {
        let slot = self.required_slots.iter().find(|slot| slot.active != Some(true))?;
        Some(slot.describe(if slot.active.is_some() { "is inactive" } else { "does not exist" }))
    }

    /// Describes a slot in `synchronized_standby_slots` whose standby has not received `lsn`.
    pub fn lagging(&self, lsn: Lsn) -> Option<String> {
        Some(self.required_slots.iter().find(|slot| slot.received < Some(lsn))?.describe("lags behind"))
    }

    /// Whether `sync_replication_slots` is on, so that this server has synchronized the failover slots while it was a standby.
    pub(crate) fn synchronizes_slots(&self) -> bool {
        self.synchronizes_slots
    }

    /// Whether commits can wait for a synchronous standby.
    pub fn has_synchronous(&self) -> bool {
        !self.synchronous_names.is_empty()
    }

    /// Describes the problem if `synchronous_standby_names` matches the relay's connection.
    pub fn relay_is_synchronous(&self) -> Option<String> {
        let (_, names) = parse_names(&self.synchronous_names);
        names.iter().any(|name| is_match(name, &self.application_name)).then(|| {
            format!(
                "the relay counts as a synchronous standby (synchronous_standby_names = '{}')",
                self.synchronous_names
            )
        })
    }

    /// Whether the relay is one of the candidates of an `ANY` clause. It then delays no commit, because the server does not
    /// wait for the slowest candidate.
    pub(crate) fn relay_is_in_quorum(&self) -> bool {
        let method = self
            .synchronous_names
            .split_once('(')
            .map(|(method, _)| method.trim_start().to_ascii_lowercase());
        method.is_some_and(|method| method.starts_with("any") && !method.contains(['"', ',']))
            && self.relay_is_synchronous().is_some()
    }

    /// Describes the problem if fewer standbys are connected than `synchronous_standby_names` requires.
    pub fn missing_synchronous(&self) -> Option<String> {
        let (streaming, setting) = (self.streaming.as_ref()?, &self.synchronous_names);
        let (required, mut names) = parse_names(setting);
        if streaming.iter().filter(|standby| names.iter().any(|name| is_match(name, standby))).count()
            >= required
        {
            return None;
        }
        names.retain(|name| name != "*" && !streaming.iter().any(|standby| is_match(name, standby)));
        let missing = match names.as_slice() {
            [] => "a synchronous standby is".to_owned(),
            [name] => format!("the synchronous standby {name} is"),
            names => format!("the synchronous standbys {} are", names.join(", ")),
        };
        Some(format!("{missing} not connected (synchronous_standby_names = '{setting}')"))
    }

    /// Adds a missing synchronous standby to an outage, of which it is the likely cause.
    pub fn explain(&self, error: Error) -> Error {
        match (error, self.missing_synchronous()) {
            (Error::Outage(outage), Some(missing)) => Error::Outage(Outage {
                message: format!("{outage}; {missing}: {}", Self::MISSING_ADVICE),
                ..outage
            }),
            (error, _) => error,
        }
    }
}

/// Reads only [`Inspection::standbys`](crate::Inspection::standbys).
pub async fn standbys(admin: &Admin) -> Result<StandbyFacts, Error> {
    const WHAT: &str = "inspect the standbys";
    let rows = admin.query(WHAT, Operation::Relay, &format!("select {STANDBYS}::text"), &[]).await?;
    serde_json::from_str(rows[0].get(0)).map_err(|error| Error::outage(WHAT, error))
}

/// Splits a value of `synchronous_standby_names` into the number of required standbys and their names. The server has
/// validated it: either a list, or `[FIRST | ANY] number (list)`.
fn parse_names(setting: &str) -> (usize, Vec<String>) {
    let (mut required, mut words) = (1, Vec::<String>::new());
    let mut parts = setting.split('"').enumerate().peekable();
    while let Some((index, part)) = parts.next() {
        if index % 2 == 1 {
            let mut name = part.to_owned();
            // Two quotes within a quoted name stand for one.
            while parts.next_if(|(_, between)| between.is_empty()).is_some()
                && let Some((_, rest)) = parts.next()
            {
                name = format!("{name}\"{rest}");
            }
            words.push(name);
            continue;
        }
        let list = part.split_once('(').map_or(part, |(count, list)| {
            required = count.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or(1);
            list
        });
        words
            .extend(list.split([',', ')']).map(str::trim).filter(|word| !word.is_empty()).map(str::to_owned));
    }
    (required, words)
}

fn is_match(name: &str, application_name: &str) -> bool {
    name == "*" || name.eq_ignore_ascii_case(application_name)
}

impl RequiredSlot {
    fn describe(&self, state: &str) -> String {
        format!("the physical slot {} in synchronized_standby_slots {state}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(names: &str, streaming: &[&str]) -> StandbyFacts {
        StandbyFacts {
            application_name: "postrider".to_owned(),
            synchronous_names: names.to_owned(),
            streaming: (!names.is_empty()).then(|| streaming.iter().map(|&name| name.to_owned()).collect()),
            ..StandbyFacts::default()
        }
    }

    #[test]
    fn a_standby_is_missing_if_too_few_match() {
        let cases: [(&str, &[&str], Option<&str>); 10] = [
            ("", &[], None),
            ("*", &["x"], None),
            ("a, b", &["B"], None),
            ("any 2(a, b, c)", &["a", "c"], None),
            (r#"FIRST 2 ("a, (1)", "b""c")"#, &["a, (1)", "b\"c"], None),
            ("ANY 1 (*)", &[], Some("a synchronous standby is")),
            ("2 (a, *)", &["a"], Some("a synchronous standby is")),
            ("db2", &["db3"], Some("the synchronous standby db2 is")),
            ("ANY 2 (a, \"b-1\")", &["a"], Some("the synchronous standby b-1 is")),
            ("a,b", &[], Some("the synchronous standbys a, b are")),
        ];
        for (names, streaming, expected) in cases {
            let missing = facts(names, streaming).missing_synchronous();
            assert_eq!(
                missing.as_deref().and_then(|text| text.split(" not connected").next()),
                expected,
                "{names}"
            );
        }
    }

    #[test]
    fn the_relay_matches_a_wildcard_or_its_application_name() {
        for (names, expected) in [
            ("", false),
            ("*", true),
            ("ANY 1 (*)", true),
            ("FIRST 2 (a, \"PostRider\")", true),
            ("a, postrider", true),
            ("anyone, \"(\", *", true),
            ("any 1 (a, b)", false),
            ("2 (postrider_db1, b)", false),
        ] {
            let facts = facts(names, &[]);
            assert_eq!(facts.relay_is_synchronous().is_some(), expected, "{names}");
            assert_eq!(facts.relay_is_in_quorum(), names == "ANY 1 (*)", "{names}");
        }
    }
}
