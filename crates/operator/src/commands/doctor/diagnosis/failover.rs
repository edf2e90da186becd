//! Findings about a failover: whether the standbys have a copy of the slot, and whether they have every published commit.
//!
//! A slot reaches the standbys in one of two ways, which exclude each other. PostgreSQL 17 synchronizes a slot that has the
//! failover flag, and applies `synchronized_standby_slots` only to such a slot. Patroni copies a slot that lacks the flag,
//! and since version 4.1 neglects one that has it. `recover.failover` says which way is meant.

use futures_util::future::join_all;
use postrider_postgres::connect::hosts::{TWO_PRIMARIES, describe_two_primaries};
use postrider_postgres::connect::server::Host;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::double_quoted;
use postrider_postgres::{Admin, Error, Finding, FindingCode, Inspection, StandbyFacts, literal, preflight};
use postrider_relay::{Quotes, ShellCommand};

use super::server_facts::ServerFacts;

/// A copy that is being synchronized is normally only seconds behind.
const COPY_BEHIND_BYTES_MAX: i64 = 64 << 20;

/// Whether slot $1 is unusable, whether it blocks synchronization, whether it lacks the failover flag, and how far it is behind
/// the position $2. Columns that older versions lack are read through JSON.
const STANDBY_SLOT: &str = "
select coalesce(s.temporary or s.wal_status = 'lost' or to_jsonb(s) ->> 'conflicting' = 'true'
    or to_jsonb(s) ->> 'invalidation_reason' is not null, false) as is_unusable,
  coalesce(to_jsonb(s) ->> 'synced' = 'false' and current_setting('sync_replication_slots', true) = 'on', false) as is_blocking,
  coalesce(to_jsonb(s) ->> 'failover' = 'false', false) as lacks_flag,
  coalesce(pg_wal_lsn_diff($2::text::pg_lsn, s.confirmed_flush_lsn), 0)::bigint as bytes_behind
from pg_replication_slots s where s.slot_name = $1::text";

/// The slot's failover flag.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailoverFlag {
    /// `None` before PostgreSQL 17, and if there is no slot.
    pub(super) actual: Option<bool>,
    /// The value of `recover.failover`.
    pub(super) wanted: bool,
}

impl FailoverFlag {
    /// Whether PostgreSQL itself is meant to synchronize the slot, and can.
    fn is_in_use(self) -> bool {
        self.actual == Some(true) && self.wanted
    }
}

impl ServerFacts {
    /// Reports whether the slot survives a failover, and whether a published commit can be lost.
    pub(super) fn standbys(
        &self,
        admin: &Admin,
        slot: &str,
        flag: FailoverFlag,
        inspection: &Inspection,
    ) -> Vec<Finding> {
        if !self.has_standby && self.synchronous_standby_names.is_empty() {
            return Vec::new();
        }
        let lists_slots = self.synchronized_standby_slots.as_deref().is_some_and(|slots| !slots.is_empty());
        let waits = (inspection.standbys.has_synchronous() && self.commits_wait)
            || (lists_slots && flag.actual.unwrap_or(flag.wanted));
        let ahead = (!waits).then(|| self.ahead(admin.version(), flag));
        let copy = match flag.actual {
            Some(actual) if actual != flag.wanted => {
                Some(self.wrong_flag(slot, flag.wanted, &inspection.database))
            }
            // If the standbys are listed, each is checked directly.
            Some(_) if admin.other_hosts().next().is_none() => self.missing_copy(slot, flag.wanted),
            _ => None,
        };
        ahead.into_iter().chain(copy).collect()
    }

    /// Whether a standby has a logical slot although this slot lacks the flag, so that a cluster manager may be copying it.
    fn may_be_copied(&self, flag: FailoverFlag) -> bool {
        flag.actual == Some(false) && self.standby_has_logical_slot == Some(true)
    }

    fn ahead(&self, version: u32, flag: FailoverFlag) -> Finding {
        let finding = |advice| {
            let why = format!("an event can be published whose commit a failover then loses; {advice}");
            Finding::warning(FindingCode::AheadOfStandbys, "the slot may be ahead of the standbys", why)
        };
        if !self.synchronous_standby_names.is_empty() {
            return finding(
                "commits do not wait for the synchronous standbys, because synchronous_commit is local or off; set it to on \
                 for the sessions that write events",
            );
        }
        if version < 17 {
            return finding(
                "synchronous replication prevents it, and so does synchronized_standby_slots from PostgreSQL 17 on",
            );
        }
        if !flag.wanted || self.may_be_copied(flag) {
            return finding(
                "synchronous replication prevents it, such as Patroni's synchronous_mode; synchronized_standby_slots has \
                 no effect on a slot without the failover flag",
            );
        }
        // A slot without a standby would stop delivery at once.
        if self.active_standby_slots.is_empty() {
            return finding(
                "connect each standby that may be promoted through a physical slot, and list those slots in \
                 synchronized_standby_slots",
            );
        }
        let fixes = self.set("synchronized_standby_slots", &literal(&self.active_standby_slots.join(", ")));
        finding(
            "list the slots of all standbys that may be promoted, and a slot with the failover flag waits until each has \
             received a commit; delivery stops while one of them is down",
        )
        .fixes(fixes)
    }

    /// The fix needs a replication connection (PostgreSQL manual, "Streaming Replication Protocol").
    fn wrong_flag(&self, slot: &str, wanted: bool, database: &str) -> Finding {
        let database = database.replace('\\', "\\\\").replace('\'', "\\'");
        let alter = ShellCommand::new("psql")
            .quotes(Quotes::Double)
            .argument(&format!("dbname='{database}' replication=database"))
            .option("-c", &format!("ALTER_REPLICATION_SLOT {} (FAILOVER {wanted})", double_quoted(slot)));
        if !wanted {
            let what = format!("the slot {slot} has the failover flag, although recover.failover is false");
            let why = "Patroni 4.1 and later do not advance the copies of such a slot, which then retain WAL on the \
                standbys; stop the relay to alter the slot, or set recover.failover = true if PostgreSQL synchronizes it";
            return Finding::warning(FindingCode::NotOnStandbys, what, why).fix(alter);
        }
        if self.may_be_copied(FailoverFlag { actual: Some(false), wanted }) {
            // The flag would freeze a copy that Patroni has made, so this finding has no fix to paste.
            let what = format!("the slot {slot} lacks the failover flag, although recover.failover is true");
            let why = "if Patroni or another tool copies this slot to the standbys, set recover.failover = false; \
                otherwise a failover loses the slot, so set its flag as the manual describes under \"Failover slots\"";
            return Finding::warning(FindingCode::NotOnStandbys, what, why);
        }
        let what = format!("the slot {slot} is not synchronized to standbys");
        let why = "a failover loses the slot and its undelivered events; stop the relay to alter the slot, and set \
            sync_replication_slots = on on the standbys; with Patroni, set recover.failover = false instead, and declare \
            the slot as permanent";
        Finding::warning(FindingCode::NotOnStandbys, what, why).fix(alter)
    }

    fn missing_copy(&self, slot: &str, has_flag: bool) -> Option<Finding> {
        let advice = if has_flag {
            "set sync_replication_slots = on and hot_standby_feedback = on on the standbys"
        } else {
            "your cluster manager must copy it, for example as a permanent slot of Patroni"
        };
        (self.standby_has_logical_slot == Some(false)).then(|| {
            let what = format!("no standby reports a copy of the slot {slot}");
            let why = format!(
                "if one is promoted, undelivered events must be recovered from the outbox table; {advice}; ignore \
                 this if the physical slots belong only to backup tools"
            );
            Finding::warning(FindingCode::StandbySlot, what, why)
        })
    }
}

/// These findings have no executable fix, because the settings are the administrator's choice about durability.
pub(super) fn standby_settings(inspection: &Inspection) -> impl Iterator<Item = Finding> {
    let is_failover_slot = inspection.slot.as_ref().is_some_and(|slot| slot.failover == Some(true));
    let unavailable = inspection.standbys.unavailable().filter(|_| is_failover_slot);
    let blocked = unavailable
        .map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::BLOCKED_ADVICE));
    let missing = inspection.standbys.missing_synchronous();
    let missing =
        missing.map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::MISSING_ADVICE));
    let synchronous =
        inspection.standbys.relay_is_synchronous().filter(|_| inspection.poller().is_none()).map(|what| {
            Finding::warning(FindingCode::RelayIsSynchronous, what, StandbyFacts::SYNCHRONOUS_ADVICE)
        });
    blocked.into_iter().chain(synchronous).chain(missing)
}

/// Checks whether the relay could continue on each other host of the connection string. These findings have no executable
/// fix, because `doctor --fix` is piped to the primary. A polling relay has no `slot`.
pub(super) async fn check_other_hosts(admin: &Admin, slot: Option<&str>, flag: FailoverFlag) -> Vec<Finding> {
    let findings = admin.other_hosts().map(|host| async move {
        check_host(admin, host, slot, flag).await.unwrap_or_else(|error| {
            let why = format!("the relay may be unable to continue there after a failover: {error}");
            let object = if slot.is_some() { "the slot on" } else { "the host" };
            let what = format!("{object} {host} could not be checked");
            Some(Finding::warning(FindingCode::StandbySlot, what, why))
        })
    });
    join_all(findings).await.into_iter().flatten().collect()
}

async fn check_host(
    admin: &Admin,
    host: &Host,
    slot: Option<&str>,
    flag: FailoverFlag,
) -> Result<Option<Finding>, Error> {
    let Some(ours) = admin.primary() else { return Ok(None) };
    let other = Admin::connect_any_role(admin.server(), host).await?;
    if let Some(theirs) = other.primary() {
        let what = describe_two_primaries(&admin.endpoint(), ours, host, theirs);
        return Ok((theirs != ours).then(|| Finding::warning(FindingCode::TwoPrimaries, what, TWO_PRIMARIES)));
    }
    let Some(slot) = slot else { return Ok(None) };
    if !other.can_decode() {
        let what = format!("wal_level is too low on the standby {host}");
        let why = "if it is promoted, the relay cannot run, and the events written there must be recovered from the outbox \
            table; set wal_level = logical on that standby too, and restart it";
        return Ok(Some(Finding::warning(FindingCode::StandbySlot, what, why)));
    }
    let position =
        format!("(select confirmed_flush_lsn from pg_replication_slots where slot_name = {})", literal(slot));
    let position = preflight::position(admin, &position).await?.unwrap_or_default().to_string();
    let rows = other.query("read the slot", Operation::Relay, STANDBY_SLOT, &[slot, &position]).await?;
    let needs_recovery = "if it is promoted, undelivered events must be recovered from the outbox table; check \
                          the slot synchronization of PostgreSQL or your cluster manager";
    let (state, why) = match rows.first() {
        None => ("is missing", needs_recovery.to_owned()),
        Some(row) if flag.is_in_use() && row.get("is_blocking") => (
            "is not synchronized",
            format!(
                "the standby has its own slot of that name, usually from its time as the primary, which blocks \
                 synchronization and retains WAL; on that standby only, run select pg_drop_replication_slot({})",
                literal(slot)
            ),
        ),
        Some(row) if row.get("is_unusable") => ("is invalidated or not yet usable", needs_recovery.to_owned()),
        Some(row) if flag.is_in_use() && row.get("lacks_flag") => (
            "has the failover flag on the primary, but not",
            "PostgreSQL does not synchronize that copy, and Patroni 4.1 and later no longer advance it, so it retains WAL; \
             with Patroni, set recover.failover = false, and run doctor again"
                .to_owned(),
        ),
        Some(row) if row.get::<_, i64>("bytes_behind") > COPY_BEHIND_BYTES_MAX => (
            "is far behind",
            format!(
                "that copy lacks {} MB, which the standby retains; unless that shrinks within a minute, the copy is no longer \
                 being synchronized, and a promotion repeats those events or finds it invalidated",
                row.get::<_, i64>("bytes_behind") >> 20
            ),
        ),
        Some(_) => return Ok(None),
    };
    let what = format!("the slot {slot} {state} on the standby {host}");
    Ok(Some(Finding::warning(FindingCode::StandbySlot, what, why)))
}
