//! `postrider consumers start`: fills a queue with past events, and then binds it.
//!
//! It serves a new consumer, a new pattern, a restored database and a rebuild. They differ only in the events that they select, and in
//! how they prepare the queue. This file decides and refuses, and [`fill`] makes the changes.

mod backup;
mod claim;
mod copies;
mod decision;
mod fill;
mod forget;
mod history;
mod patterns;
mod pause;
mod queries;
mod rounds;
mod selection;
mod sender;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use postrider_config::{Config, ConfigError, Consumer, build};
use postrider_lookup::consumers::bindings::queue_bindings;
use postrider_lookup::consumers::{connect_inbox, description};
use postrider_lookup::served;
use postrider_postgres::consumers::{self, Record, State};
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::prune::pruned_until;
use postrider_postgres::{Admin, RelayTarget};
use postrider_rabbitmq::{Settings, Topology, foreign_queue, has_consumers, queue_length};
use postrider_relay::{RowFilter, ShellCommand, rfc3339_us};
use postrider_terminal::table::count;
use postrider_terminal::{notice, print};

use self::claim::Claim;
use self::decision::{Decision, Facts, Purpose, QueueState, Refusal, Steps, decide};
use self::fill::Fill;
use self::forget::Records;
use self::selection::Selection;
use super::arguments::StartArgs;
use super::{grants, permissions};
use crate::connection::{check_event_times, connect_to_relay};
use crate::decisions::requests::check_relay_reads_requests;
use crate::exit::failure;
use crate::queues;
use crate::selection::resolve_option;

pub(super) async fn start(config: &Config, args: &StartArgs) -> anyhow::Result<ExitCode> {
    let name = &args.name;
    let consumer = config.consumers.iter().find(|consumer| consumer.name == *name).ok_or_else(|| {
        ConfigError(format!(
            "start the consumer {name:?}: the configuration has no [[consumer]] section with that name"
        ))
    })?;
    check_settings(config, consumer, args)?;
    let target = build::target(config)?;
    let admin = connect_to_relay(config, Intent::UseTables).await?;
    preflight::require_set_up(&admin).await?;
    consumers::require_table(&admin).await?;
    Box::pin(check_inbox(config, consumer, &admin)).await?;
    check_relay_reads_requests(&admin, &target).await?;
    let Some(lock) = consumers::lock(&admin, &[&consumer.queue]).await? else {
        return Ok(failure(&format!(
            "another command is changing the consumer {name:?}; wait until it has ended"
        )));
    };
    let record = consumers::load(&admin, target.slot(), &description(consumer)).await?;
    let broker = Box::pin(permissions::settings(config)).await?;
    let (broker, topology) = super::topology(config, &broker, consumer, &record.owner)?;
    let start = Start { config, args, consumer, target: &target, admin: &admin, lock, broker, topology };
    Box::pin(start.run(record)).await
}

/// Refuses an inbox that serves another outbox, as `consumers apply` does.
async fn check_inbox(config: &Config, consumer: &Consumer, outbox: &Admin) -> anyhow::Result<()> {
    let Some(server) = consumer.inbox_server()? else { return Ok(()) };
    let name = &consumer.name;
    let inbox =
        Admin::connect(&server).await.with_context(|| format!("open the inbox of the consumer {name:?}"))?;
    if grants::may_use_schema(&inbox).await? {
        Box::pin(served::check(config, consumer, outbox, &inbox)).await?;
    } else {
        notice(&format!(
            "this login has no access to the inbox of the consumer {name:?}, so it cannot check which outbox that inbox serves"
        ));
    }
    Ok(())
}

fn purpose(args: &StartArgs) -> Purpose {
    match (args.forget_handled, args.restored) {
        (true, _) => Purpose::Rebuild,
        (false, true) => Purpose::Restore,
        (false, false) => Purpose::History,
    }
}

/// Refuses the settings with which the outbox cannot supply the events.
fn check_settings(config: &Config, consumer: &Consumer, args: &StartArgs) -> Result<(), ConfigError> {
    let marking = config.outbox.marking();
    let deletes_rows = marking.as_ref().is_some_and(|marking| marking.column().is_none());
    if purpose(args) != Purpose::History && (deletes_rows || !config.outbox.message_prefix.is_empty()) {
        let key = if deletes_rows { "outbox.delete_published" } else { "outbox.message_prefix" };
        return Err(ConfigError(format!(
            "send the events again: with {key}, they have no row, and those that are sent meanwhile would be lost"
        )));
    }
    if args.forget_handled && !consumer.has_inbox() {
        let why =
            "the consumer's section has inbox = false; use --restored, which only sends the events again";
        return Err(ConfigError(format!("forget the handled events: {why}")));
    }
    if deletes_rows {
        notice("the history lacks the published events, because outbox.delete_published deletes their rows");
    }
    if let Some(column) = marking.as_ref().and_then(|marking| marking.column())
        && !args.include_filtered
        && RowFilter::new(build::mapping(config)).is_some_and(|only| only.reads(column))
    {
        return Err(ConfigError(format!(
            "read the history: outbox.only leaves out the rows that are marked in {column}; add --include-filtered"
        )));
    }
    Ok(())
}

struct Start<'a> {
    config: &'a Config,
    args: &'a StartArgs,
    consumer: &'a Consumer,
    target: &'a RelayTarget,
    admin: &'a Admin,
    lock: Admin,
    /// The login that declares the queue, and the exchange to which that is bound.
    broker: Settings,
    topology: Topology,
}

impl Start<'_> {
    async fn run(&self, record: Record) -> anyhow::Result<ExitCode> {
        let (Consumer { name, queue, .. }, slot) = (self.consumer, self.target.slot());
        // The relay deletes a claim with the other old requests.
        let is_refilling = record.patterns.iter().any(|owed| owed.state == State::Refilling);
        let expired = is_refilling.then(|| Claim { purpose: Purpose::Restore, ..Claim::default() });
        let unfinished = Claim::read(self.admin, slot, queue).await?.or(expired);
        let facts = Facts {
            purpose: purpose(self.args),
            accepts_queue: self.args.existing_queue,
            unfinished: unfinished.as_ref().map(|claim| claim.purpose),
            queue: self.queue_state().await?,
            bound: patterns::bound(&record, self.consumer),
            needs_apply: patterns::needs_apply(&record, self.consumer, purpose(self.args)),
        };
        match decide(facts) {
            Err(refusal) => Ok(failure(&self.explain(refusal))),
            Ok(Decision::AlreadyStarted) => {
                Claim::release(self.admin, slot, queue).await?;
                print(&format!("the consumer {name:?} has already been started\n"))?;
                Ok(ExitCode::SUCCESS)
            }
            Ok(Decision::Fill(steps)) => Box::pin(self.check_and_fill(record, unfinished, steps)).await,
        }
    }

    async fn check_and_fill(
        &self,
        mut record: Record,
        unfinished: Option<Claim>,
        steps: Steps,
    ) -> anyhow::Result<ExitCode> {
        let (Consumer { name, queue, .. }, purpose) = (self.consumer, purpose(self.args));
        // This checks the patterns too.
        Box::pin(queues::declare(&self.broker, &self.topology, true)).await?;
        if steps.clears
            && !self.args.existing_queue
            && let Some(queue) = Box::pin(foreign_queue(&self.broker, &self.topology)).await?
        {
            return Ok(failure(&format!(
                "another tool has declared the queue {queue:?}, so it may have a delivery limit. This command reads the queue at \
                 least twice, and RabbitMQ would drop another service's messages once they pass that limit. If no other service \
                 feeds the queue, or its limit allows these deliveries, add --existing-queue"
            )));
        }
        // Nothing is changed unless a relay answers. Before a bound queue is unbound, it must also prove that it can pause.
        let cut = match purpose {
            Purpose::History => self.pause(Duration::ZERO).await?.cut,
            Purpose::Restore | Purpose::Rebuild => self.settle().await?,
        };
        let is_first = unfinished.is_none();
        let claim = match unfinished {
            Some(claim) => {
                let since =
                    claim.since.as_ref().map_or_default(|since| format!(", whose --since is {since}"));
                notice(&format!("this repeats an unfinished start{since}"));
                claim
            }
            None => Claim {
                purpose,
                since: self.since().await?,
                oldest_xid: Some(cut.oldest_xid),
                has_forgotten: false,
            },
        };
        if record.description.queue != *queue {
            notice(&format!("the earlier queue {:?} is still bound; delete it", record.description.queue));
        }
        let patterns =
            patterns::begin(&mut record, self.consumer, purpose, steps.is_new.then_some(cut.due_us));
        if is_first && let Some(pattern) = Box::pin(self.overtaking_pattern(&record, steps)).await {
            return Ok(failure(&format!(
                "another service or tool has bound the queue {queue:?} with {pattern:?}, so this relay's new events with those keys \
                 would arrive before their past. Give each service its own patterns or exchange. If this relay sends no such key, \
                 or the order does not matter, add --out-of-order"
            )));
        }
        let selection = Selection::new(&record, &claim);
        if purpose == Purpose::Restore
            && is_first
            && let Some(time) = self.pruned_until(&selection, &claim).await?
            && Box::pin(self.lacks_pruned_events()).await?
        {
            return Ok(failure(&format!(
                "the restored database lacks events that have been pruned, up to {time}, so they cannot be sent again. Restore a \
                 later backup. To accept the loss, give a later --since"
            )));
        }
        let mut inbox = None;
        if purpose == Purpose::Rebuild && !claim.has_forgotten {
            if is_first && let Some(time) = self.pruned_until(&selection, &claim).await? {
                return Ok(failure(&format!(
                    "the events up to {time} have been pruned, so they cannot be handled again; give a later --since"
                )));
            }
            let admin =
                connect_inbox(self.config, self.consumer, self.admin).await?.context("open the inbox")?;
            inbox = Some(Records::open(admin, self.consumer).await?);
        }
        let topology = Topology { patterns, ..self.topology.clone() };
        let mut fill = Fill::new(self, topology, selection.clone(), steps);
        if purpose != Purpose::History || steps.clears {
            // This also finds a row that is no valid message.
            let has_events = Box::pin(fill.survey(&cut)).await?;
            if is_first && !has_events {
                return Ok(failure(&format!(
                    "the outbox has no event to send to the consumer {name:?} again"
                )));
            }
        }
        let rounds = Box::pin(fill.run(record, claim.clone(), inbox)).await.with_context(|| {
            format!(
                "start the consumer {name:?}, which `{}` repeats from the beginning",
                self.command(purpose)
            )
        })?;
        if let Some(time) = self.pruned_until(&selection, &claim).await? {
            let consequence = if purpose == Purpose::Restore {
                ". The backup must have them, because postrider verify cannot show their loss"
            } else {
                ""
            };
            notice(&format!("the history lacks the events up to {time} that have been pruned{consequence}"));
        }
        if rounds.filtered > 0 {
            notice(&format!(
                "rows skipped by outbox.only: {} (--include-filtered sends them)",
                rounds.filtered
            ));
        }
        let events = count(rounds.events, "retained event");
        print(&format!("sent {events} to the queue {queue:?}, which now receives new events\n"))?;
        Ok(ExitCode::SUCCESS)
    }

    /// The pattern of a binding that would let new events overtake the history, as far as the management API shows.
    async fn overtaking_pattern(&self, record: &Record, steps: Steps) -> Option<String> {
        if self.args.out_of_order {
            return None;
        }
        let bindings = Box::pin(queue_bindings(self.config, self.consumer)).await;
        if bindings.is_none() && (self.args.existing_queue || purpose(self.args) != Purpose::History) {
            notice(
                "the queue's bindings cannot be checked without access to rabbitmq.management_url. If one of them selects events of \
                 this relay, those arrive before their past",
            );
        }
        let found = bindings?.into_iter().find(|binding| patterns::overtakes(binding, record, steps.unbinds));
        found.map(|binding| binding.pattern)
    }

    fn patience(&self) -> Duration {
        Duration::from_secs(self.args.wait)
    }

    async fn queue_state(&self) -> anyhow::Result<QueueState> {
        Ok(if Box::pin(queue_length(&self.broker, &self.consumer.queue)).await?.is_none() {
            QueueState::Missing
        } else if Box::pin(has_consumers(&self.broker, &self.consumer.queues())).await? {
            QueueState::Consumed
        } else {
            QueueState::Idle
        })
    }

    async fn since(&self) -> anyhow::Result<Option<String>> {
        if self.args.since.is_some() {
            check_event_times(self.admin, self.target).await?;
        }
        resolve_option(self.admin, "--since", self.args.since.as_ref()).await
    }

    /// The time of the latest pruned event, if that is within the selected period.
    async fn pruned_until(&self, selection: &Selection, claim: &Claim) -> anyhow::Result<Option<String>> {
        let pruned_since = async |time: Option<String>| {
            pruned_until(self.admin, self.target, time.as_deref().unwrap_or("-infinity")).await
        };
        let start = selection.start_us().and_then(rfc3339_us);
        Ok(pruned_since(start).await?.and(pruned_since(claim.since.clone()).await?))
    }

    fn command(&self, purpose: Purpose) -> ShellCommand {
        let command = ShellCommand::new("postrider consumers start").argument(&self.consumer.name);
        let command = match purpose {
            Purpose::History => command,
            Purpose::Restore => command.flags("--restored"),
            Purpose::Rebuild => command.flags("--forget-handled"),
        };
        let command = if self.args.existing_queue { command.flags("--existing-queue") } else { command };
        if self.args.include_filtered { command.flags("--include-filtered") } else { command }
    }

    fn explain(&self, refusal: Refusal) -> String {
        let (Consumer { name, queue, .. }, start) = (self.consumer, self.command(Purpose::History));
        match refusal {
            Refusal::Unfinished(purpose) => {
                format!(
                    "an earlier start of the consumer {name:?} has not finished; run `{}` first",
                    self.command(purpose)
                )
            }
            Refusal::NeedsApply => {
                format!(
                    "the section of the consumer {name:?} differs from its record; run postrider consumers apply first"
                )
            }
            Refusal::NotStarted if self.consumer.history => {
                format!("the consumer {name:?} has a pattern that is not bound yet; run `{start}` first")
            }
            Refusal::NotStarted => format!(
                "the consumer {name:?} has a pattern that is not bound yet; run postrider consumers apply first, or `{start}` if \
                 it is to get that pattern's past"
            ),
            Refusal::Consumed => format!(
                "a process consumes the queue {queue:?}, so it would handle new events before the earlier ones; stop all \
                 processes of the consumer first"
            ),
            Refusal::ForeignQueue => format!(
                "the queue {queue:?} exists, and this relay has not bound it. If it receives none of this relay's events, add \
                 --existing-queue. Otherwise the history would arrive after them. {}",
                self.way_to_start_anew()
            ),
            Refusal::AlreadyLive => format!(
                "the queue {queue:?} already receives new events, so the history would arrive after them. To send the events \
                 that the consumer is owed again, add --restored or --forget-handled. {}",
                self.way_to_start_anew()
            ),
        }
    }

    fn way_to_start_anew(&self) -> String {
        let delete = |queue: &String| {
            let command = ShellCommand::new("rabbitmqctl delete_queue");
            format!("\n  {}", command.option("-p", self.broker.endpoints[0].vhost()).argument(queue))
        };
        format!(
            "To start anew with all retained events, stop the consumer and remove the effects and the inbox's rows of what it has \
             handled. Then delete the queue, unless another service uses it, and repeat this command:{}",
            self.consumer.queues().iter().map(delete).collect::<String>()
        )
    }
}
