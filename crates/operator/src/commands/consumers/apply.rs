//! `postrider consumers apply`: creates what the `[[consumer]]` sections describe.
//!
//! It first reads the facts and makes a plan, so a refusal changes nothing. It deletes nothing,
//! except for a binding that the configuration no longer has.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use postrider_config::{Config, ConfigError, Consumer, build};
use postrider_lookup::consumers::routing::wait_until_routed;
use postrider_lookup::served;
use postrider_postgres::consumers::{self, Record, State};
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Error, RelayTarget, setup};
use postrider_rabbitmq::Settings;
use postrider_relay::ShellCommand;
use postrider_terminal::{notice, print, report};
use serde_json::json;

use super::arguments::ApplyArgs;
use super::changes::{self, Change};
use super::plan::{Action, Facts, Plan, Section, Step, plan};
use super::{facts, grants, permissions, set_up_failed, step};
use crate::connection::{check_configuration, server};
use crate::exit::exit_code;
use crate::queues;

pub(super) async fn apply(config: &Config, args: &ApplyArgs) -> anyhow::Result<ExitCode> {
    let keys =
        json!({"dry_run": args.dry_run, "changes": [], "commands": [], "warnings": [], "unstarted": []});
    report::run(args.output.json, keys, Box::pin(plan_and_run(config, args))).await
}

async fn plan_and_run(config: &Config, args: &ApplyArgs) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    let admin = grants::connect(server(config)?, args).await?;
    preflight::require_set_up(&admin).await?;
    consumers::require_table(&admin).await?;
    check_configuration(&admin, &target, Intent::ReadTables).await?;
    let queues: Vec<_> = config.consumers.iter().map(|consumer| &*consumer.queue).collect();
    let _lock = if args.dry_run { None } else { Some(super::lock(&admin, &queues).await?) };
    let inboxes = connect_inboxes(config, args, &admin).await?;
    let uninstalled = Box::pin(uninstalled(&inboxes)).await?;
    let missing_grants = Box::pin(grants::find(config, &target, args, &admin, &inboxes)).await?;
    let found = Box::pin(permissions::find(config, args)).await?;
    let read = async || Box::pin(facts::read(&admin, config, &target, args, &found)).await;
    let facts = match read().await {
        // The login that declares the queues may lack a permission that this command can give it.
        Err(error) if !error.is::<ConfigError>() && !args.dry_run && found.vhost_exists.is_some() => {
            Box::pin(permissions::carry_out(config, &found)).await?;
            read().await?
        }
        Err(error) if !error.is::<ConfigError>() => return print_commands(&found.steps).and(Err(error)),
        result => result?,
    };
    let mut plan = plan(&facts).map_err(ConfigError)?;
    if !args.dry_run {
        Box::pin(refuse_copy(config, &admin, &facts, &plan)).await?;
    }
    plan.warnings.extend(facts.sections.iter().filter_map(|section| warn_of_exchange(config, section)));
    if config.consumers.is_empty() {
        notice("the configuration has no [[consumer]] section");
    }
    for warning in &plan.warnings {
        notice(warning);
        report::add("warnings", warning);
    }
    let is_unchanged = uninstalled.is_empty()
        && missing_grants.iter().chain(&found.steps).all(|step| !step.is_certain)
        && plan.steps.iter().all(|step| changes::of(&facts, step).is_empty());
    let mut is_done = true;
    if args.dry_run {
        print_commands(&[found.steps, missing_grants].concat())?;
        let inboxes = uninstalled.iter().map(|(consumer, inbox)| Change::inbox(consumer, inbox));
        inboxes
            .chain(plan.steps.iter().flat_map(|step| changes::of(&facts, step)))
            .try_for_each(|it| it.print(true))?;
    } else {
        let mut rest = Box::pin(permissions::carry_out(config, &found)).await?;
        for (consumer, inbox) in uninstalled {
            Box::pin(setup::init_inbox(inbox, &mut |_| {})).await.with_context(|| set_up_failed(consumer))?;
            Change::inbox(consumer, inbox).print(false)?;
        }
        for (consumer, inbox) in &inboxes {
            if grants::may_use_schema(inbox).await? {
                Box::pin(served::record(config, consumer, &admin, inbox)).await?;
            }
        }
        rest.extend(Box::pin(grants::carry_out(config, &target, args, &admin, &inboxes)).await?);
        print_commands(&rest)?;
        is_done = !rest.iter().any(|step| step.is_certain);
        let run = Run { config, args, target: &target, admin: &admin, broker: &found.broker };
        Box::pin(run.carry_out(&facts, &plan)).await?;
    }
    if is_unchanged {
        print("the queues, the inboxes and the record match the configuration\n")?;
    }
    for name in &plan.unstarted {
        report::add("unstarted", name);
        print(&format!(
            "next, while the relay runs: {}\n",
            ShellCommand::new("postrider consumers start").argument(name)
        ))?;
    }
    Ok(exit_code(is_done))
}

/// Fails if the plan changes a queue's bindings, and the outbox may be a copy. A consumer of release 0.14.0 gets new bindings
/// even if its section is unchanged.
async fn refuse_copy(config: &Config, admin: &Admin, facts: &Facts, plan: &Plan) -> Result<(), Error> {
    let without_owner = consumers::without_owner(admin, &config.postgres.slot).await?;
    for step in &plan.steps {
        let section = &facts.sections[step.section];
        if changes_bindings(section, &step.action)
            || (section.has_queue && without_owner.contains(&section.wanted.name))
        {
            return served::check_queue(config, &section.wanted.queue, admin).await;
        }
    }
    Ok(())
}

/// Creating a missing queue does not count, because that must be possible before the relay starts.
fn changes_bindings(section: &Section, action: &Action) -> bool {
    match action {
        Action::Bind { new, .. } => section.has_queue && !new.is_empty(),
        other => matches!(other, Action::Unbind(_)),
    }
}

/// Warns of a new binding to an exchange that the relay does not use, whose name may be mistyped.
fn warn_of_exchange(config: &Config, Section { wanted, record, .. }: &Section) -> Option<String> {
    let exchange = wanted.exchange.as_deref()?;
    let is_used = config.exchanges().any(|name| name.is_none_or(|name| name == exchange));
    (!is_used && !record.lacking(wanted).is_empty()).then(|| {
        format!(
            "the relay does not publish to the exchange {exchange:?}, so the consumer {:?} gets its events only if another \
             exchange forwards them",
            wanted.name
        )
    })
}

async fn connect_inboxes<'a>(
    config: &'a Config,
    args: &ApplyArgs,
    outbox: &Admin,
) -> anyhow::Result<Vec<(&'a Consumer, Admin)>> {
    let mut inboxes = Vec::new();
    for consumer in config.consumers.iter().filter(|consumer| consumer.has_inbox()) {
        let inbox = match consumer.inbox_server()? {
            Some(server) => grants::connect(server, args).await.with_context(|| set_up_failed(consumer))?,
            None => outbox.clone(),
        };
        if grants::may_use_schema(&inbox).await? {
            Box::pin(served::check(config, consumer, outbox, &inbox)).await?;
        } else {
            // This login cannot change the inbox either, and the commands that can will check it.
            notice(&format!(
                "the role {} has no access to the inbox of the consumer {:?}, so it cannot check or record which outbox that inbox \
                 serves; for that, add --admin {}=OWNER",
                inbox.server().user(),
                consumer.name,
                inbox.server().database()
            ));
        }
        inboxes.push((consumer, inbox));
    }
    Ok(inboxes)
}

/// One consumer for each database whose inbox is missing or outdated. Fails if installing it would stop a subscriber.
async fn uninstalled<'a>(
    inboxes: &'a [(&Consumer, Admin)],
) -> anyhow::Result<Vec<(&'a Consumer, &'a Admin)>> {
    let place = |inbox: &Admin| (inbox.endpoint(), inbox.server().database().to_owned());
    let mut uninstalled: Vec<(&Consumer, &Admin)> = Vec::new();
    for (consumer, inbox) in inboxes {
        if uninstalled.iter().any(|(_, other)| place(other) == place(inbox))
            || setup::inbox_plan(inbox).await?.iter().all(|planned| planned.present)
        {
            continue;
        }
        if let Some(published) = setup::published_tables(inbox, None).await?.filter(|it| it.has_subscriber) {
            return Err(Error::from(published.problem)).with_context(|| set_up_failed(consumer));
        }
        uninstalled.push((consumer, inbox));
    }
    Ok(uninstalled)
}

fn print_commands(steps: &[step::Step]) -> anyhow::Result<()> {
    for step in steps {
        report::add("commands", step);
    }
    print(&step::describe(steps))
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
    async fn carry_out(&self, facts: &Facts, plan: &Plan) -> anyhow::Result<()> {
        let mut records: Vec<_> = facts.sections.iter().map(|section| section.record.clone()).collect();
        let mut has_waited = false;
        for step @ Step { section, action } in &plan.steps {
            if matches!(action, Action::Unbind(_)) && !has_waited {
                Box::pin(self.wait_for_relay(&records)).await?;
                has_waited = true;
            }
            let consumer = &self.config.consumers[*section];
            let result = Box::pin(self.take_step(consumer, &mut records[*section], action)).await;
            result.with_context(|| set_up_failed(consumer))?;
            changes::of(facts, step).iter().try_for_each(|change| change.print(false))?;
        }
        Ok(())
    }

    async fn take_step(
        &self,
        consumer: &Consumer,
        record: &mut Record,
        action: &Action,
    ) -> anyhow::Result<()> {
        match action {
            Action::Bind { patterns, .. } => {
                // A record of release 0.14.0 has no owner until it is saved, and only that value can remove the bindings again.
                consumers::save(self.admin, self.target.slot(), record).await?;
                let (settings, mut topology) =
                    super::topology(self.config, self.broker, consumer, &record.owner)?;
                topology.patterns.clone_from(patterns);
                return queues::declare(&settings, &topology, false).await.map(drop);
            }
            Action::Unbind(binding) => super::unbind(self.config, self.broker, record, binding).await?,
            Action::Record(_) | Action::Start | Action::Stop(_) => {}
        }
        let has_past = *action != Action::Start || facts::has_past(self.admin, self.target).await?;
        action.update(record, facts::now_us(self.admin).await?, has_past);
        Ok(consumers::save(self.admin, self.target.slot(), record).await?)
    }

    /// An event that was written while a pattern was described must still find its binding.
    async fn wait_for_relay(&self, records: &[Record]) -> anyhow::Result<()> {
        let patterns = records.iter().flat_map(|record| &record.patterns);
        let ending = patterns.filter(|owed| owed.state == State::Unbinding && !owed.is_empty());
        let limit = Duration::from_secs(self.args.wait);
        if let Some(until_us) = ending.filter_map(|owed| owed.until_us).max()
            && !wait_until_routed(self.admin, self.config, self.target, until_us, limit).await?
        {
            bail!(
                "unbind the removed patterns: after {} s, there is no proof that the relay has sent their last events. It is \
                 stopped or behind, or a transaction is still open. Everything else has been applied; see postrider status, \
                 and repeat this command",
                self.args.wait
            );
        }
        Ok(())
    }
}
