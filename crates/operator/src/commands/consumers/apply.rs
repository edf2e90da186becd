//! `postrider consumers apply`: creates what the `[[consumer]]` sections describe.
//!
//! Every step can be repeated. Nothing is deleted, except for a binding that an earlier run has made and that the
//! configuration no longer has.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use postrider_config::{Config, Consumer, build};
use postrider_lookup::consumers::{Described, described, description};
use postrider_lookup::events::resolve_time;
use postrider_lookup::pruning::lacking::compare_until;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::consumers::{self, Description, Record};
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Error, Reason, RelayTarget, Server, setup};
use postrider_rabbitmq::{Declaration, Settings, Topology, TopologyObject, unbind_topology};
use postrider_relay::{ShellCommand, rfc3339_us};
use postrider_terminal::table::count;
use postrider_terminal::{notice, print};

use super::arguments::ApplyArgs;
use super::{grants, permissions};
use crate::connection::{check_configuration, report_wait, server};
use crate::queues::{self, bound_to};

/// Reads when the consumer $1 completed its oldest message, in microseconds since the Unix epoch.
const FIRST_COMPLETION: &str = "
select (extract(epoch from completed_at) * 1000000)::bigint as time_us
from postrider.inbox where consumer = $1 and status = 'completed' order by completed_at limit 1";

/// How long a consumer may take to handle the events that are on their way.
const CATCH_UP: Duration = Duration::from_secs(3);

pub(super) async fn apply(config: &Config, args: &ApplyArgs) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    let admin = connect(server(config)?, args).await?;
    preflight::require_set_up(&admin).await?;
    consumers::require_table(&admin).await?;
    check_configuration(&admin, &target, Intent::ReadTables).await?;
    described(&admin, config).await?;
    let records = consumers::recorded(&admin, target.slot()).await?;
    let broker = Box::pin(permissions::apply(config, args.dry_run)).await?;
    let run = Run { config, args, target: &target, admin: &admin, broker: &broker };
    let mut unstarted = Vec::new();
    for consumer in &config.consumers {
        let record = records.iter().find(|record| record.description.name == consumer.name);
        let record = record.filter(|record| record.is_started);
        let result = Box::pin(run.set_up(consumer, record)).await;
        result.with_context(|| format!("set up the consumer {:?}", consumer.name))?;
        if consumer.history && record.is_none() {
            unstarted.push(ShellCommand::new("postrider consumers start").argument(&consumer.name));
        }
    }
    // An operator's login may have been created with an inbox.
    grants::for_outbox(&admin, config, &target, args).await?;
    if config.consumers.is_empty() {
        notice("the configuration has no [[consumer]] section");
    }
    for command in unstarted {
        print(&format!("next, while the relay runs: {command}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn connect(server: Server, args: &ApplyArgs) -> anyhow::Result<Admin> {
    let server = match &args.admin {
        Some(user) => server.for_user(user),
        None => server,
    };
    Ok(Admin::connect(&server.without_deadlines(report_wait)).await?)
}

struct Run<'a> {
    config: &'a Config,
    args: &'a ApplyArgs,
    target: &'a RelayTarget,
    /// The database of the outbox.
    admin: &'a Admin,
    broker: &'a Settings,
}

impl Run<'_> {
    /// `record` is that of a consumer whose queue an earlier run has bound.
    async fn set_up(&self, consumer: &Consumer, record: Option<&Record>) -> anyhow::Result<()> {
        let (slot, dry_run) = (self.target.slot(), self.args.dry_run);
        print(&format!("consumer {}\n", consumer.name))?;
        let inbox = self.set_up_inbox(consumer).await?;
        let (settings, topology) = super::topology(self.config, self.broker, consumer)?;
        let wanted = description(consumer);
        if consumer.history && record.is_none() {
            // Binding the queue now would let new events overtake the history.
            if !dry_run {
                consumers::record(self.admin, slot, &wanted).await?;
            }
            return Ok(());
        }
        if let Some(record) =
            record.filter(|record| consumer.has_inbox() && is_wider(&wanted, &record.description))
        {
            Box::pin(self.require_complete(consumer, record)).await?;
        }
        let declarations = queues::declare(&settings, &topology, dry_run).await?;
        for declaration in &declarations {
            print(&format!("  {}: {}\n", declaration.object, queues::state(declaration, dry_run)))?;
        }
        if let Some(record) = record {
            self.unbind_removed(&record.description, &wanted).await?;
        }
        if dry_run {
            return Ok(());
        }
        let since = match record {
            Some(record) if !is_wider(&wanted, &record.description) => record.since.clone(),
            Some(_) => {
                notice(&format!(
                    "the consumer {:?} has new bindings, so verify and prune expect only later events of it",
                    consumer.name
                ));
                self.now_unless_empty().await?
            }
            None if declarations.iter().any(is_new_queue) => self.now_unless_empty().await?,
            None => Box::pin(self.start_of_existing(inbox.as_ref(), consumer)).await?,
        };
        consumers::record(self.admin, slot, &wanted).await?;
        Ok(consumers::record_start(self.admin, slot, &consumer.name, since.as_deref()).await?)
    }

    /// Fails if the consumer lacks an event of its recorded bindings. New bindings move its start, which would hide that loss.
    async fn require_complete(&self, consumer: &Consumer, record: &Record) -> anyhow::Result<()> {
        let mut before = consumer.clone();
        (before.bind, before.exchange) =
            (record.description.bindings.clone(), record.description.exchange.clone());
        let section = Described { consumer: &before, since: record.since.clone(), is_started: true };
        let (now, began) = (self.now().await?, Instant::now());
        loop {
            let is_last = began.elapsed() >= CATCH_UP;
            match compare_until(self.admin, self.config, &section, &now).await?.events {
                0 => return Ok(()),
                events if is_last => bail!(
                    "it lacks {} of its present bindings, which verify and prune would no longer expect. Undo the change of \
                     its section, run postrider verify --until now, and make the change again when that passes",
                    count(events, "event")
                ),
                _ => tokio::time::sleep(CATCH_UP / 3).await,
            }
        }
    }

    /// The start of a queue that existed before it was described. The inbox says nothing about the events before the first
    /// one that it has. That event may have waited in the queue, so it can be much older than its completion.
    async fn start_of_existing(
        &self,
        inbox: Option<&Admin>,
        consumer: &Consumer,
    ) -> anyhow::Result<Option<String>> {
        let Some(inbox) = inbox else { return Ok(None) };
        let rows =
            inbox.query("read the inbox", Operation::ReadInbox, FIRST_COMPLETION, &[&consumer.name]).await?;
        let Some(completed_us) = rows.first().map(|row| row.get::<_, i64>("time_us")) else {
            return Ok(None);
        };
        let section = Described { consumer, since: None, is_started: true };
        let now = self.now().await?;
        let start_us = match compare_until(self.admin, self.config, &section, &now).await {
            Ok(found) => {
                found.first_handled_us.map_or(completed_us, |handled_us| handled_us.min(completed_us))
            }
            Err(error) if may_succeed_later(&error) => return Err(error),
            // `prune` cannot compare such a table either, for example because its rows have no time.
            Err(_) => completed_us,
        };
        let start = rfc3339_us(start_us).context("format the start of the consumer")?;
        print(&format!("  verify and prune expect its events since {start}\n"))?;
        Ok(Some(start))
    }

    async fn now(&self) -> anyhow::Result<String> {
        resolve_time(self.admin, "now", 0).await?.map_err(anyhow::Error::msg)
    }

    async fn set_up_inbox(&self, consumer: &Consumer) -> anyhow::Result<Option<Admin>> {
        let own_server = consumer.inbox_server()?;
        let inbox = match &own_server {
            Some(server) => connect(server.clone(), self.args).await?,
            None if consumer.has_inbox() => self.admin.clone(),
            None => return Ok(None),
        };
        let place = format!("  inbox in the database {}", inbox.server().database());
        if setup::inbox_plan(&inbox).await?.iter().all(|planned| planned.present) {
            print(&format!("{place}: present\n"))?;
        } else if self.args.dry_run {
            print(&format!("{place}: would install\n"))?;
        } else {
            if let Some(published) =
                setup::published_tables(&inbox, None).await?.filter(|it| it.has_subscriber)
            {
                return Err(postrider_postgres::Error::from(published.problem).into());
            }
            setup::init_inbox(&inbox, &mut |_| {}).await?;
            print(&format!("{place}: installed\n"))?;
        }
        grants::for_inbox(&inbox, self.config, consumer, own_server.as_ref(), self.args).await?;
        Ok(Some(inbox))
    }

    /// A binding that stayed would go on delivering events that the consumer is no longer meant to get.
    async fn unbind_removed(&self, before: &Description, now: &Description) -> anyhow::Result<()> {
        if before.queue != now.queue {
            notice(&format!(
                "the earlier queue {:?} is still bound; delete it once it is empty",
                before.queue
            ));
            return Ok(());
        }
        let settings = bound_to(self.broker.clone(), before.exchange.as_deref())?;
        let has_moved = settings.exchange != bound_to(self.broker.clone(), now.exchange.as_deref())?.exchange;
        let is_removed = |pattern: &&String| has_moved || !now.bindings.contains(pattern);
        let topology = Topology {
            queue: before.queue.clone(),
            patterns: before.bindings.iter().filter(is_removed).cloned().collect(),
            partitions: queues::partitions(self.config, before.partitions, Some(""))?,
        };
        if !topology.patterns.is_empty() && !self.args.dry_run {
            Box::pin(unbind_topology(&settings, &topology)).await?;
        }
        for pattern in &topology.patterns {
            let state = if self.args.dry_run { "would unbind" } else { "unbound" };
            print(&format!("  pattern {pattern:?} of the exchange {:?}: {state}\n", settings.exchange))?;
        }
        Ok(())
    }

    /// The start of a queue that has just been bound. If the outbox is empty, the queue gets every event, whatever its time.
    async fn now_unless_empty(&self) -> anyhow::Result<Option<String>> {
        for table in self.target.tables() {
            let any_row = format!("select from {table} limit 1");
            if self.admin.exists("look for events", Operation::Operate, &any_row, &[]).await? {
                return Ok(resolve_time(self.admin, "now", 0).await?.ok());
            }
        }
        Ok(None)
    }
}

/// Whether the cause is an outage or a missing privilege.
fn may_succeed_later(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(Error::Stop(problem)) => problem.reason == Reason::Rights,
        other => other.is_some(),
    }
}

/// Whether the consumer now selects events that its queue did not receive before.
fn is_wider(now: &Description, before: &Description) -> bool {
    let had_all = before.bindings.iter().any(|pattern| pattern == "#");
    now.exchange != before.exchange
        || !had_all && now.bindings.iter().any(|pattern| !before.bindings.contains(pattern))
}

fn is_new_queue(declaration: &Declaration) -> bool {
    matches!(
        declaration,
        Declaration { object: TopologyObject::Queue { parking: Some(_), .. }, existed: Some(false) }
    )
}
