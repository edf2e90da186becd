//! Waits until the queues, the lists and `find` agree with the model.
//!
//! A message that must not arrive fails the step at once. Any other difference fails it only if it lasts.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use tokio::time::{Duration, Instant, sleep};

use super::database::OPERATOR;
use super::queues::{PROBE, Queues};
use super::{Deployment, Driver, Listed};
use crate::consumer::Position;
use crate::model::lifecycle::State;
use crate::model::reference::{EventId, Item, Message, Model, Process, Relay};
use crate::model::step::{RelayName, Route};
use crate::oracle::Slot;
use crate::process::seed;

/// The pause before the commands are run again, which costs far more than reading the queues and the table.
const COMMAND_PAUSE: Duration = Duration::from_millis(300);

/// The events by the id of their outbox row.
type Events = HashMap<String, EventId>;

/// A difference from the model that may still disappear.
type Difference = Option<String>;

/// An event of an unrelated aggregate, written after each step. Its arrival shows that the relay has read everything
/// before it, and that no blocked aggregate or route delays it.
struct Probe {
    id: String,
    arrived_at: Option<Position>,
}

impl Driver<'_> {
    pub(super) async fn compare(&mut self, model: &Model) -> Result<()> {
        let events: Events = self.ids.iter().map(|(event, id)| (id.clone(), *event)).collect();
        for deployment in &mut self.deployments {
            let relay = model.relay(deployment.name);
            deployment.awaited.clone_from(&relay.sent);
            deployment.repeats.extend(&relay.repeats);
            if let Some(process) = deployment.process.as_mut().filter(|_| relay.is_halted()) {
                process.wait_reason("held", self.patience).await?;
            }
        }
        let id = format!("00000000-0000-4000-8000-{:012x}", seed::random() >> 16);
        self.writer.batch_execute(&self.outbox.probe(&id)).await.context("write a probe")?;
        for &name in self.setup.relays() {
            let mut probe = Probe { id: id.clone(), arrived_at: None };
            let (end, mut pause) = (Instant::now() + self.patience, Duration::from_millis(15));
            loop {
                // The last attempt starts after the deadline, however slow the earlier ones were.
                let is_last = Instant::now() >= end;
                match self.difference(name, model, &events, &mut probe).await? {
                    None => break,
                    Some(difference) if is_last => bail!("the {name} relay: {difference}"),
                    Some(_) => sleep(pause).await,
                }
                pause = (pause * 4 / 3).min(Duration::from_secs(2));
            }
            if model.relay(name).is_caught_up() {
                self.deployments[name as usize].repeats.clear();
            }
        }
        Ok(())
    }

    /// Looks for a difference, starting with the cheapest checks.
    async fn difference(
        &mut self,
        name: RelayName,
        model: &Model,
        events: &Events,
        probe: &mut Probe,
    ) -> Result<Difference> {
        let relay = model.relay(name);
        let deployment = &mut self.deployments[name as usize];
        if let Some(process) = &mut deployment.process {
            ensure!(process.is_running()?, "the {name} relay has exited");
        }
        deployment.receive(relay, events, probe).await?;
        if let Some((message, _)) = deployment.awaited.first() {
            return Ok(Some(format!("{} has not arrived", describe(*message))));
        }
        if relay.process == Process::Running && !relay.is_halted() {
            let Some(position) = probe.arrived_at else {
                return Ok(Some("an event of an unrelated aggregate has not arrived".to_owned()));
            };
            let slot = Slot::read(&self.admin, name.word()).await?.context("find the slot")?;
            if relay.is_caught_up() && slot.confirmed_flush_lsn <= position.commit_lsn {
                return Ok(Some(
                    "it does not acknowledge its events, although none should be outstanding".to_owned(),
                ));
            }
        }
        if let Some(difference) = self.compare_table(name, relay, events).await? {
            return Ok(Some(difference));
        }
        let difference = self.compare_commands(name, model, events).await?;
        self.deployments[name as usize].receive(relay, events, probe).await?;
        if difference.is_some() {
            sleep(COMMAND_PAUSE).await;
        }
        Ok(difference)
    }

    async fn compare_commands(
        &mut self,
        name: RelayName,
        model: &Model,
        events: &Events,
    ) -> Result<Difference> {
        let (relay, operator) = (model.relay(name), self.program(name, OPERATOR));
        let json = async |command: &str| -> Result<Vec<Value>> {
            let arguments: Vec<_> = command.split(' ').chain(["--json", "--limit", "10000"]).collect();
            Ok(serde_json::from_str(&operator.expect(&arguments).await?)?)
        };
        let expected = relay.items.iter().filter_map(|item| {
            let state = stored_state(item).filter(|_| item.state != State::Spilled)?;
            Some(format!("{} {state} ({})", item.event, item.reason))
        });
        let expected: Vec<_> = expected.collect();
        let deployment = &mut self.deployments[name as usize];
        // The table and `find` would reveal an unexpected change, so the lists are read only after an expected one.
        if deployment.listed.as_ref().is_none_or(|listed| listed.rows != expected) {
            let (mut rows, scheduled) = tokio::try_join!(json("quarantine list"), json("scheduled list"))?;
            rows.extend(scheduled);
            let listed = rows.iter().map(|row| {
                let event = name_of(events, &text(row, "message_id"));
                format!("{event} {} ({})", text(row, "state"), text(row, "reason"))
            });
            let difference =
                compare_rows("`quarantine list` and `scheduled list`", expected.iter().cloned(), listed);
            if difference.is_some() {
                return Ok(difference);
            }
            let positions = rows.iter().map(|row| (text(row, "message_id"), text(row, "position"))).collect();
            deployment.listed = Some(Listed { rows: expected, positions });
        }
        if model.events.is_empty() {
            return Ok(None);
        }
        Ok(compare_found(model, relay, events, &deployment.arrived, &json("find --all").await?))
    }

    /// Compares the stored events that are neither final nor scheduled. No command lists the spilled ones.
    async fn compare_table(&self, name: RelayName, relay: &Relay, events: &Events) -> Result<Difference> {
        let query = "select message_id, state from postrider.quarantine
                     where slot = $1 and state in ('parked', 'released', 'waiting')";
        let rows = self.admin.query(query, &[&name.word()]).await?;
        let stored = rows.iter().map(|row| {
            format!(
                "{} {}",
                name_of(events, row.get::<_, Option<&str>>(0).unwrap_or_default()),
                row.get::<_, &str>(1)
            )
        });
        let items = relay.items.iter().filter(|item| item.state != State::Scheduled);
        let expected = items.filter_map(|item| Some(format!("{} {}", item.event, stored_state(item)?)));
        Ok(compare_rows("the rows of postrider.quarantine", expected, stored))
    }
}

impl Deployment {
    /// Empties the queues. Fails if a message is not expected, or has overtaken another of its aggregate.
    async fn receive(&mut self, relay: &Relay, events: &Events, probe: &mut Probe) -> Result<()> {
        for queue in Queues::all() {
            while let Some(delivery) = self.queues.take(queue).await? {
                let id = delivery.message_id();
                if queue == PROBE {
                    probe.arrived_at = probe.arrived_at.or(delivery.position().filter(|_| id == probe.id));
                    continue;
                }
                let message = Message {
                    queue: Route::ALL.iter().copied().find(|route| route.word() == queue),
                    event: *events
                        .get(id)
                        .with_context(|| format!("the queue {queue} has the unknown event {id}"))?,
                    is_replay: delivery.headers.contains_key("postrider_replay"),
                };
                self.arrived.extend((!message.is_replay).then_some(message.event));
                let Some(at) = self.awaited.iter().position(|(awaited, _)| *awaited == message) else {
                    let items = relay
                        .items
                        .iter()
                        .filter(|item| (item.event, item.is_replay) == (message.event, message.is_replay));
                    let states: Vec<_> = items.map(|item| item.state).collect();
                    ensure!(
                        self.repeats.contains(&message),
                        "the {} relay: {} must not have arrived; the model has it as {states:?}",
                        self.name,
                        describe(message)
                    );
                    continue;
                };
                let (_, key) = self.awaited.remove(at);
                let mut earlier = self.awaited[..at].iter();
                if let Some((overtaken, _)) = earlier.find(|(other, other_key)| {
                    key.is_some() && (other.queue, *other_key) == (message.queue, key)
                }) {
                    bail!("the {} relay: {} has overtaken {}", self.name, describe(message), overtaken.event);
                }
            }
        }
        Ok(())
    }
}

/// Checks the state of each event that `find` prints, and that it omits none with a row or an undelivered copy.
fn compare_found(
    model: &Model,
    relay: &Relay,
    events: &Events,
    arrived: &BTreeSet<EventId>,
    found: &[Value],
) -> Difference {
    let originals: BTreeMap<_, _> =
        relay.items.iter().filter(|item| !item.is_replay).map(|item| (item.event, item)).collect();
    let mut missing = originals.clone();
    missing.retain(|event, item| model.events[event].has_row || stored_state(item).is_some());
    let (copies, found): (Vec<_>, Vec<_>) = found.iter().partition(|row| row["replay"] == true);
    for row in found {
        let (event, state) = (events.get(&text(row, "id")), text(row, "state"));
        let Some(item) = event.and_then(|event| originals.get(event)) else {
            return Some(format!("`find` prints an unknown event: {row}"));
        };
        let mut states = model.found_as(relay, item);
        // A recovery may or may not send a skipped row.
        if item.state == State::Skipped && arrived.contains(&item.event) {
            states.push("delivered");
        }
        if !states.contains(&&*state) {
            let Item { event, state: actual, .. } = item;
            return Some(format!(
                "{event} is {actual:?}, so `find` must say {states:?}, but it prints {row}"
            ));
        }
        missing.remove(&item.event);
    }
    if let Some((event, item)) = missing.first_key_value() {
        return Some(format!("`find` omits {event}, which is {:?}", item.state));
    }
    let stored = relay.items.iter().filter(|item| item.is_replay && stored_state(item).is_some());
    let expected = stored.map(|item| format!("{} {}", item.event, item.state.found_as()));
    let copies = copies.iter().filter(|row| row["state"] != "cancelled");
    let copies = copies.map(|row| format!("{} {}", name_of(events, &text(row, "id")), text(row, "state")));
    compare_rows("the replayed copies that `find` prints", expected, copies)
}

/// The state of an undelivered item's row in `postrider.quarantine`.
fn stored_state(item: &Item) -> Option<&'static str> {
    match item.state {
        State::Quarantined => Some("parked"),
        State::Retrying => Some("released"),
        State::Spilled => Some("waiting"),
        State::Scheduled => Some("scheduled"),
        _ => None,
    }
}

/// Compares two collections of rows, ignoring their order.
fn compare_rows(
    what: &str,
    expected: impl Iterator<Item = String>,
    actual: impl Iterator<Item = String>,
) -> Difference {
    let mut surplus = BTreeMap::<_, i32>::new();
    for (row, change) in expected.map(|row| (row, -1)).chain(actual.map(|row| (row, 1))) {
        *surplus.entry(row).or_default() += change;
    }
    let rows = |sign| {
        surplus
            .iter()
            .filter(|(_, count)| count.signum() == sign)
            .map(|(row, _)| row)
            .take(5)
            .collect::<Vec<_>>()
    };
    let (lacking, extra) = (rows(-1), rows(1));
    (!lacking.is_empty() || !extra.is_empty())
        .then(|| format!("{what} lack {lacking:?}, and must not have {extra:?}"))
}

fn describe(message: Message) -> String {
    let copy = if message.is_replay { "a replay of " } else { "" };
    format!("{copy}{} (queue {})", message.event, message.queue.map_or("audit", Route::word))
}

fn name_of(events: &Events, id: &str) -> String {
    events.get(id).map_or_else(|| format!("the unknown event {id:?}"), EventId::to_string)
}

fn text(row: &Value, key: &str) -> String {
    row[key].as_str().unwrap_or_default().to_owned()
}
