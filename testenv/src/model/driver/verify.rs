//! Runs `postrider verify` on whatever a sequence has left, with an inbox that lacks every second event that has arrived.
//!
//! The reference is `find`, which the last step has compared with the model.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::Driver;
use super::database::{ADMIN, OPERATOR};
use crate::model::reference::Model;
use crate::model::step::{Feature, RelayName};

/// The states of `find` in which an event is stored or withdrawn.
const NEVER_MISSING: [&str; 6] =
    ["waiting", "scheduled", "quarantined", "cancelled", "discarded", "filtered"];

impl Driver<'_> {
    pub(in crate::model) async fn verify(&self, model: &Model) -> Result<()> {
        let name = RelayName::First;
        let arrived = self.deployments[name as usize].arrived.iter();
        let claimed: BTreeSet<&str> = arrived.step_by(2).map(|event| self.ids[event].as_str()).collect();
        self.program(name, ADMIN).expect(&["init", "--inbox"]).await?;
        self.admin.batch_execute(&format!("grant select on postrider.inbox to {OPERATOR}")).await?;
        let claim =
            "select postrider.inbox_claim('model', id) from unnest($1::text[] || 'another event'::text) id";
        self.admin.execute(claim, &[&Vec::from_iter(&claimed)]).await?;

        let operator = self.program(name, OPERATOR);
        let found = operator.expect(&["find", "--all", "--json", "--limit", "10000"]).await?;
        let mut found: Vec<Value> = serde_json::from_str(&found)?;
        found.retain(|event| event["in_outbox"] == true);
        let mut arguments = vec!["verify", "--consumer", "model", "--json", "--limit", "10000"];
        if self.setup.has(Feature::NoTime) {
            // Such a table does not allow --until, whose default leaves out the timers.
            let timers = model.events.iter().filter(|(_, event)| event.is_timed());
            let timers: Vec<_> = timers.map(|(event, _)| &self.ids[event]).collect();
            found.retain(|event| timers.iter().all(|id| event["id"] != **id));
        } else {
            arguments.extend(["--until", "9999-01-01"]);
        }
        let output = operator.output(&arguments).await?;
        if model.settings.mark == Some(Feature::MarkByDeleting) {
            ensure!(
                output.code == Some(2),
                "`verify` must refuse an outbox whose rows are deleted: {output}"
            );
            return Ok(());
        }
        let report: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("run `verify`: {output}"))?;
        let is_listed = |event: &&Value| {
            report["events"].as_array().into_iter().flatten().any(|it| it["id"] == event["id"])
        };
        let (handled, absent): (Vec<_>, Vec<_>) =
            found.iter().partition(|event| event["id"].as_str().is_some_and(|id| claimed.contains(id)));
        let (missing, others): (Vec<_>, Vec<_>) = absent.into_iter().partition(is_listed);
        let unreported = others.iter().filter(|event| event["state"] == "delivered").count();
        ensure!(
            report["handled"] == handled.len()
                && report["missing"] == missing.len()
                && output.code == Some(i32::from(!missing.is_empty() || report["unproven"] != 0))
                && missing.iter().all(|event| NEVER_MISSING.iter().all(|state| event["state"] != *state))
                && report["unknown"].as_u64() >= Some(unreported as u64),
            "`verify` disagrees with the inbox, which has {claimed:?}, or with `find`, which prints {found:#?}: {output}"
        );

        // All of the relay's messages go to this exchange, so naming it must hide no loss.
        arguments.extend(["--exchange", &self.deployments[name as usize].queues.exchange]);
        let by_exchange = operator.output(&arguments).await?;
        let arrived = self.deployments[name as usize].arrived.iter().map(|event| self.ids[event].as_str());
        let lost: BTreeSet<_> = arrived.filter(|id| !claimed.contains(id)).collect();
        // An event may also be stored again, or have been withdrawn after it had arrived.
        let is_lost = |event: &Value| {
            event["id"].as_str().is_some_and(|id| lost.contains(id)) && event["state"] == "delivered"
        };
        let must_fail = !missing.is_empty() || report["unknown"] != 0 || found.iter().any(is_lost);
        for output in [output, by_exchange] {
            ensure!(
                !(must_fail && output.code == Some(0)) && output.code.is_some_and(|code| code <= 2),
                "`verify` must fail if one of {lost:?} is lost; `find` prints {found:#?}: {output}"
            );
        }
        Ok(())
    }
}
