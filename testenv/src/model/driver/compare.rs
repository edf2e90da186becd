//! Waits until the queues, the lists and `find` agree with an outcome of the step.
//!
//! A message that must not arrive rules an outcome out at once. Any other difference does so only if it lasts.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use tokio::time::{Duration, Instant, sleep};

use super::database::{self, OPERATOR};
use super::queues::{PROBE, Queues};
use super::{Deployment, Driver, Listed};
use crate::consumer::{Delivery, Position};
use crate::model::lifecycle::State;
use crate::model::reference::{EventId, Item, Message, Model, Process, Relay};
use crate::model::step::{Feature, RelayName, Route, Setup};
use crate::oracle::Slot;

/// The pause before the commands are run again, which costs far more than reading the queues and the table.
const COMMAND_PAUSE: Duration = Duration::from_millis(300);

/// The pause before a second look at a system that may be passing through one outcome on its way to another. The
/// longer one covers the second that can lie between two automatic retries.
const SECOND_LOOK: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(1500)];

/// The events by the id of their outbox row.
type Events = HashMap<String, EventId>;

/// A difference from the model that may still disappear.
type Difference = Option<String>;

/// What one relay's queues have received since the step began.
#[derive(Default)]
struct Received {
    messages: Vec<Message>,
    /// The ids of the unrelated events, with their positions.
    probes: Vec<(String, Option<Position>)>,
}

/// The results of the commands that one look has run. All outcomes are compared with the same results.
#[derive(Default)]
struct Printed {
    lists: Option<Vec<Value>>,
    found: Option<Vec<Value>>,
}

impl Driver<'_> {
    /// Returns the outcomes that agree with the system, of which there is at least one.
    pub(super) async fn compare(&mut self, mut outcomes: Vec<Model>) -> Result<Vec<Model>> {
        let events: Events = self.ids.iter().map(|(event, id)| (id.clone(), *event)).collect();
        for deployment in &mut self.deployments {
            if outcomes.iter().all(|model| model.relay(deployment.name).is_halted()) {
                deployment.find_active(self.patience).await?;
                if let Some(process) = &mut deployment.process {
                    process.wait_reason("held", self.patience).await?;
                }
            }
        }
        // The arrival of this event of an unrelated aggregate shows that the relay has read everything before it, and
        // that no blocked aggregate or route delays it.
        let probe = database::probe_id();
        self.writer.batch_execute(&self.outbox.probe(&probe)).await.context("write a probe")?;
        self.traffic.push(probe);
        for &name in self.setup.relays() {
            outcomes = self
                .compare_relay(name, outcomes, &events)
                .await
                .with_context(|| format!("the {name} relay"))?;
            let deployment = &mut self.deployments[name as usize];
            deployment.repeats.extend(outcomes.iter().flat_map(|model| &model.relay(name).repeats));
            // Once `erase` has returned, not even a duplicate of its events may arrive.
            for item in outcomes[0].relay(name).items.iter().filter(|item| item.state == State::Erased) {
                deployment.repeats.retain(|message| message.event != item.event);
            }
            if outcomes.iter().all(|model| model.relay(name).is_caught_up()) {
                deployment.repeats.clear();
            }
            deployment.find_active(self.patience).await?;
        }
        self.traffic.clear();
        Ok(outcomes)
    }

    async fn compare_relay(
        &mut self,
        name: RelayName,
        mut outcomes: Vec<Model>,
        events: &Events,
    ) -> Result<Vec<Model>> {
        let (mut received, mut is_second_look) = (Received::default(), false);
        let (mut end, mut pause) = (Instant::now() + self.patience, Duration::from_millis(15));
        loop {
            // The last look starts after the deadline, however slow the earlier ones were.
            let is_last = Instant::now() >= end;
            let deployment = &mut self.deployments[name as usize];
            for process in deployment.process.iter_mut().chain(&mut deployment.standby) {
                ensure!(process.is_running()?, "it has exited");
            }
            deployment.receive(&self.setup, events, &mut received).await?;
            keep_possible(&mut outcomes, |model| deployment.awaited(model.relay(name), &received).map(drop))?;
            let (mut printed, mut differences) = (Printed::default(), Vec::new());
            for model in &outcomes {
                differences.push(self.difference(name, model, events, &received, &mut printed).await?);
            }
            let (deployment, count) = (&mut self.deployments[name as usize], received.messages.len());
            deployment.receive(&self.setup, events, &mut received).await?;
            if received.messages.len() > count {
                continue;
            }
            let matches = outcomes.iter().zip(&differences).filter(|(_, difference)| difference.is_none());
            let matches: Vec<_> = matches.map(|(model, _)| model.clone()).collect();
            let Some(relay) = matches.first().map(|model| model.relay(name)) else {
                let differences: BTreeSet<_> = differences.into_iter().flatten().collect();
                ensure!(!is_last, "{}", Vec::from_iter(differences).join("; or else "));
                sleep(if printed.lists.is_some() || printed.found.is_some() {
                    pause + COMMAND_PAUSE
                } else {
                    pause
                })
                .await;
                pause = (pause * 4 / 3).min(Duration::from_secs(2));
                continue;
            };
            // An acknowledgement proves that the relay has finished everything but its automatic retries.
            let has_auto_retry = self.setup.has(Feature::AutoRetry);
            let may_be_busy = relay.process == Process::Running && (has_auto_retry || !relay.is_caught_up());
            let may_continue = matches.len() < outcomes.len()
                || relay.repeats.iter().any(|message| !received.messages.contains(message));
            if is_second_look || !(may_be_busy && may_continue) {
                return Ok(matches);
            }
            sleep(SECOND_LOOK[usize::from(has_auto_retry)]).await;
            (is_second_look, end) = (true, Instant::now() + self.patience);
        }
    }

    /// Looks for a difference, starting with the cheapest checks.
    async fn difference(
        &mut self,
        name: RelayName,
        model: &Model,
        events: &Events,
        received: &Received,
        printed: &mut Printed,
    ) -> Result<Difference> {
        let relay = model.relay(name);
        if let Some(message) = self.deployments[name as usize].awaited(relay, received)? {
            return Ok(Some(format!("{} has not arrived", describe(message))));
        }
        if relay.process == Process::Running && !relay.is_halted() {
            let Some(position) = self.compare_traffic(received)? else {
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
        if let Some(difference) = self.compare_marks(model).await? {
            return Ok(Some(difference));
        }
        self.compare_commands(name, model, events, printed).await
    }

    /// Returns the position of the step's last unrelated event once all of them have arrived. Their first deliveries
    /// must be in order.
    fn compare_traffic(&self, received: &Received) -> Result<Option<Position>> {
        let arrival = |id| received.probes.iter().position(|(other, _)| other == id);
        let Some(arrivals) = self.traffic.iter().map(arrival).collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };
        ensure!(
            arrivals.is_sorted() || self.setup.has(Feature::Unordered),
            "the events of an unrelated aggregate have arrived in the order {arrivals:?}"
        );
        Ok(arrivals.last().and_then(|&last| received.probes[last].1))
    }

    async fn compare_commands(
        &mut self,
        name: RelayName,
        model: &Model,
        events: &Events,
        printed: &mut Printed,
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
            if printed.lists.is_none() {
                let (quarantined, scheduled) =
                    tokio::try_join!(json("quarantine list"), json("scheduled list"))?;
                printed.lists = Some([quarantined, scheduled].concat());
            }
            let rows = printed.lists.as_deref().unwrap_or_default();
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
        if printed.found.is_none() {
            printed.found = Some(json("find --all").await?);
        }
        Ok(compare_found(
            model,
            relay,
            events,
            &deployment.arrived,
            printed.found.as_deref().unwrap_or_default(),
        ))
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

/// A message has the configured properties, whether it was sent at once, stored first or replayed.
fn check_properties(setup: &Setup, delivery: &Delivery) -> Result<()> {
    let (id, properties) = (delivery.message_id(), &delivery.properties);
    let reply_to = format!("reply.{id}");
    let expected = setup.has(Feature::Properties).then_some((reply_to.as_str(), "identity")).unzip();
    let actual = (properties.reply_to.as_deref(), properties.content_encoding.as_deref());
    ensure!(
        actual == expected,
        "{id} has the reply_to and content_encoding {actual:?} instead of {expected:?}"
    );
    Ok(())
}

impl Deployment {
    /// Empties the queues.
    async fn receive(&mut self, setup: &Setup, events: &Events, received: &mut Received) -> Result<()> {
        for queue in Queues::all() {
            while let Some(delivery) = self.queues.take(queue).await? {
                check_properties(setup, &delivery)?;
                let id = delivery.message_id();
                if queue == PROBE {
                    received.probes.push((id.to_owned(), delivery.position()));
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
                received.messages.push(message);
            }
        }
        Ok(())
    }

    /// Returns a message that has yet to arrive. Fails if one is not expected, or has overtaken another of its aggregate.
    fn awaited(&self, relay: &Relay, received: &Received) -> Result<Option<Message>> {
        let mut awaited = relay.sent.clone();
        for &message in &received.messages {
            let Some(at) = awaited.iter().position(|(awaited, _)| *awaited == message) else {
                let items = relay
                    .items
                    .iter()
                    .filter(|item| (item.event, item.is_replay) == (message.event, message.is_replay));
                ensure!(
                    self.repeats.contains(&message) || relay.repeats.contains(&message),
                    "{} must not have arrived; the model has it as {:?}",
                    describe(message),
                    items.map(|item| item.state).collect::<Vec<_>>()
                );
                continue;
            };
            let (_, key) = awaited.remove(at);
            let is_ahead = |(other, other_key): &&(Message, _)| {
                key.is_some() && (other.queue, *other_key) == (message.queue, key)
            };
            if let Some((overtaken, _)) = awaited[..at].iter().find(is_ahead) {
                bail!("{} has overtaken {}", describe(message), overtaken.event);
            }
        }
        Ok(awaited.first().map(|(message, _)| *message))
    }
}

/// Removes the outcomes that fail `check`. If that leaves none, it returns the error of the first.
pub(super) fn keep_possible(outcomes: &mut Vec<Model>, check: impl Fn(&Model) -> Result<()>) -> Result<()> {
    let mut first_error = None;
    outcomes.retain(|model| check(model).map_err(|error| _ = first_error.get_or_insert(error)).is_ok());
    first_error.filter(|_| outcomes.is_empty()).map_or(Ok(()), Err)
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
