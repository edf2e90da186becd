//! Starts a described consumer with the history that a sequence has left, and compares its queue with `find`, which the last step
//! has compared with the model. The consumer handles nothing, so `prune` must then keep each row of its history.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Driver;
use super::database::{ADMIN, OPERATOR};
use crate::consumer::{Delivery, Queue, take_ready};
use crate::model::reference::Model;
use crate::model::step::{DatabaseAction, RelayName, Route, Step};
use crate::process::{Account, WorkDir};

impl Driver<'_> {
    pub(in crate::model) async fn start_consumer(&self, model: &Model, amqp_url: &str) -> Result<()> {
        let relay = model.relay(RelayName::First);
        if !relay.is_caught_up() {
            return Ok(());
        }
        let (name, route) = (self.deployments[0].queues.name("history"), Route::Placed.word());
        let folder = WorkDir::create("history", Account::current())?;
        folder.write(
            "history.toml",
            &format!("[[consumer]]\nname = '{name}'\nbind = ['{route}']\nhistory = true"),
        )?;
        let operator = self.program(RelayName::First, OPERATOR);
        let found = operator.expect(&["find", "--all", "--json", "--limit", "10000"]).await?;
        let mut found: Vec<Value> = serde_json::from_str(&found)?;
        found.retain(|event| event["replay"] != true);
        let operator = operator.argument("--config").argument(folder.folder().join("history.toml"));
        let output = operator.output(&["consumers", "start", &name, "--include-filtered"]).await?;
        let queue = Queue::existing(amqp_url, &name);
        if output.code != Some(0) {
            let is_malformed = model.events.values().any(|event| event.has_row && event.is_malformed);
            ensure!(is_malformed && output.stderr.contains("Correct its row"), "start a consumer: {output}");
            return queue.delete().await;
        }
        let arrived = take_ready(&queue).await?;
        queue.delete().await?;
        // A binding also lets the relay deliver what it has stored. Those messages do not count.
        let history: Vec<_> =
            arrived.iter().filter(|one| one.routing_key == name).map(Delivery::message_id).collect();
        for event in &found {
            let copies = history.iter().filter(|id| event["id"] == **id).count();
            let is_bound = event["event_type"] == route && event["in_outbox"] == true;
            let allowed = match event["state"].as_str() {
                _ if !is_bound => 0..=0,
                Some("scheduled" | "cancelled") => 0..=0,
                Some("delivered") if event["due_at"].is_null() => 1..=1,
                // `replay --id` revives a discarded event, and a stored timer is left to the relay.
                _ => 0..=1,
            };
            ensure!(allowed.contains(&copies), "the history has {copies} copies of {event:#}");
        }

        let admin = self.program(RelayName::First, ADMIN);
        admin.expect(&["init", "--inbox"]).await?;
        let admin = admin.argument("--config").argument(folder.folder().join("history.toml"));
        let pruned = admin.output(&["prune", "--older-than", "0s", "--yes"]).await?;
        let left = operator.expect(&["find", "--all", "--json", "--limit", "10000"]).await?;
        let left: Vec<Value> = serde_json::from_str(&left)?;
        // A consumer holds pruning back only with a row that would otherwise be deleted.
        let unheld = model.after(Step::Database(DatabaseAction::Prune));
        let deletable = unheld.iter().flat_map(|model| &model.events).filter(|(_, event)| !event.has_row);
        let deletable: Vec<_> = deletable.filter_map(|(id, _)| self.ids.get(id)).collect();
        for event in found.iter().filter(|event| event["state"] == "delivered") {
            let is_lacking = history.iter().any(|id| event["id"] == *id);
            let is_kept = left.iter().any(|other| other["id"] == event["id"] && other["in_outbox"] == true);
            let is_reported = pruned.code == Some(1) || !deletable.iter().any(|id| event["id"] == **id);
            ensure!(!is_lacking || is_kept && is_reported, "keep the row of {event:#}: {pruned}");
        }
        Ok(())
    }
}
