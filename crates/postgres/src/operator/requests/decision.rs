//! The command's part in a decision: whether `postrider.decide` can apply it, and when its result is final.

use std::time::{Duration, Instant, SystemTime};

use tokio::time::sleep;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::erase::{has_passed, relay_ends};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::operator::replay::control::has_active_relay;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::target::RelayTarget;

const WHAT: &str = "follow the decision";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A relay records its session with its first task. One that has not done so after this time counts as an older release.
const SESSION_START: Duration = Duration::from_secs(3);

/// The function is missing before `init`, and the privilege before `init --roles`.
const MAY_DECIDE: &str = "
select from pg_proc
where proname = 'decide' and pronamespace = to_regnamespace('postrider') and has_function_privilege(oid, 'execute')";

/// The relays for which the transaction that began at $1 has submitted a request.
const ADDRESSED: &str = "select distinct argument ->> 'slot' as slot from postrider.command where requested_at = $1 and verb = 'discard'";

/// Whether this role can call `postrider.decide`.
pub(super) async fn may_decide(admin: &Admin) -> Result<bool, Error> {
    Ok(SchemaLevel::read(admin).await? >= SchemaLevel::DECISIONS
        && admin.exists("check the schema", Operation::Operate, MAY_DECIDE, &[]).await?)
}

/// Whether a decision would take effect when it commits. Otherwise the relay has to read and execute a request.
pub(super) async fn is_applied_at_commit(admin: &Admin, slot: &str) -> Result<bool, Error> {
    if !may_decide(admin).await? {
        return Ok(false);
    }
    let deadline = Instant::now() + SESSION_START;
    loop {
        let rows = admin
            .query("check the relay's version", Operation::Operate, include_str!("can_decide.sql"), &[slot])
            .await?;
        let (is_applied, has_run): (bool, bool) = (rows[0].get("is_applied"), rows[0].get("has_run"));
        if is_applied || !has_run || Instant::now() >= deadline {
            return Ok(is_applied);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A committed decision to stop events. One that a relay has already loaded may still be delivered.
#[derive(Clone, Copy, Debug)]
pub struct Withdrawal {
    /// The start of the decision's transaction, which identifies its requests.
    pub(in crate::operator) at: SystemTime,
}

impl Withdrawal {
    /// Waits until no relay can be sending one of the events. Returns the relays that still can after `limit`.
    pub async fn wait(
        self,
        admin: &Admin,
        target: &RelayTarget,
        limit: Duration,
    ) -> Result<Vec<String>, Error> {
        let deadline = Instant::now() + limit;
        // A relay or a schema before release 0.4 shows the result only by passing the requests.
        let mut behind = relay_ends(admin).await?;
        loop {
            let senders = self.senders(admin, target).await?;
            let mut still_behind = Vec::new();
            for (slot, end) in behind.into_iter().filter(|(slot, _)| senders.contains(slot)) {
                if !has_passed(admin, &slot, end).await? {
                    still_behind.push((slot, end));
                }
            }
            behind = still_behind;
            if behind.is_empty() || Instant::now() >= deadline {
                return Ok(behind.into_iter().map(|(slot, _)| slot).collect());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a relay has yet to report the result. The schema must have `postrider.decide`.
    pub(super) async fn is_unsettled(self, admin: &Admin) -> Result<bool, Error> {
        Ok(!self.slots(admin, include_str!("senders.sql")).await?.is_empty())
    }

    async fn senders(self, admin: &Admin, target: &RelayTarget) -> Result<Vec<String>, Error> {
        if SchemaLevel::read(admin).await? >= SchemaLevel::DECISIONS {
            return self.slots(admin, include_str!("senders.sql")).await;
        }
        let mut active = Vec::new();
        for slot in self.slots(admin, ADDRESSED).await? {
            if let Ok(relay) = target.with_slot(&slot)
                && has_active_relay(admin, &relay).await?
            {
                active.push(slot);
            }
        }
        Ok(active)
    }

    async fn slots(self, admin: &Admin, statement: &str) -> Result<Vec<String>, Error> {
        let rows = admin
            .query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &[(&self.at, Type::TIMESTAMPTZ)])
            .await?;
        Ok(rows.iter().filter_map(|row| row.get("slot")).collect())
    }
}
