//! `postrider verify`: compares the outbox with a consumer's inbox.
//!
//! The inbox alone says which events are handled. For the others, the states of `find` say whether the relay still has them.

mod comparison;
mod expected;
mod fix;
mod report;

use std::process::ExitCode;

use anyhow::anyhow;
use postrider_postgres::internal::operator::{self, InboxLookup, Scan};
use postrider_postgres::internal::preflight::{self, Intent};
use postrider_postgres::internal::{Marking, doctor};
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_rabbitmq::internal::{QueueLength, queue_length};

use self::comparison::Comparison;
use self::report::Report;
use super::{check_event_times, connect_to_relay, exit_code, find, report_wait, selection};
use crate::cli::Verify;
use crate::config::{Config, ConfigError, Loaded, SecretUrl, build};
use crate::output::progress::Progress;
use crate::output::{notice, print, print_json};

/// The default of `--until`, as an age. A healthy system has handled an event long before.
const SETTLED_AFTER_S: u64 = 300;

pub(crate) async fn verify(loaded: &Loaded, args: &Verify) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    selection::check_aggregates(config, &args.filter.aggregate)?;
    check_settings(config)?;
    let (target, admin) = (build::target(config)?, connect_to_relay(config, Intent::Read).await?);
    check_relay(&admin, &target).await?;
    let inbox_admin = match args.inbox_url.as_deref().or(loaded.inbox_url.as_ref().map(SecretUrl::expose)) {
        Some(url) => connect_to_inbox(url).await?,
        None => admin.clone(),
    };
    let inbox = open_inbox(&inbox_admin, &args.consumer).await?;

    let filter = selection::resolve(&admin, &target, &args.filter).await?;
    let default_until = match filter.until {
        Some(_) => None,
        None => operator::resolve_time(&admin, "now", SETTLED_AFTER_S).await?.ok(),
    };
    let scan = Box::pin(Scan::begin(&admin, &target, &filter, default_until.as_deref())).await?;
    if let Some(table) = scan.table_without_ids() {
        let why = format!(
            "the table {table} has no column for outbox.id, so the ids of its messages are not stored"
        );
        return Err(refusal(&why).into());
    }
    if let Some(table) = scan.table_without_times() {
        notice(&format!(
            "the table {table} has no event time, so events that are on their way can count as missing"
        ));
    } else if let Some(until) = &default_until {
        notice(&format!("--until is {until}"));
        if filter.since.is_none() {
            check_event_times(&admin, &target).await?;
        }
    }

    let mut comparison = Comparison::new(&admin, config, args, &scan, &inbox);
    let mut progress = Progress::begin("events compared", scan.pages().iter().map(|page| page.rows).sum());
    let mut done = 0;
    for page in scan.pages() {
        Box::pin(comparison.add(page)).await?;
        done += page.rows;
        progress.set_done(done);
    }
    drop(progress);

    let mut outcome = comparison.finish();
    if config.rabbitmq.management_url.is_some() {
        find::queues::look_up(config, &mut outcome.events).await;
    }
    let queue = match &args.queue {
        Some(name) => read_length(config, name).await,
        None => None,
    };
    let report = Report::new(outcome, args, queue, filter.since, filter.until.or(default_until));
    if args.output.json {
        print_json(&report)?;
    } else {
        print(&report.page())?;
    }
    for remark in report.remarks(&scan, &inbox) {
        notice(&remark);
    }
    Ok(exit_code(report.missing == 0))
}

/// The error for a comparison that would be meaningless. Its exit code differs from that for a missing event.
fn refusal(why: &str) -> ConfigError {
    ConfigError(format!("compare the outbox with the inbox: {why}"))
}

fn check_settings(config: &Config) -> Result<(), ConfigError> {
    if matches!(config.outbox.marking(), Some(Marking::Delete)) {
        return Err(refusal(
            "with outbox.delete_published, the outbox no longer has the events that were sent",
        ));
    }
    let mut routes = std::iter::once(config).chain(config.routes.iter().map(|route| &route.config));
    if routes.any(|route| route.message.id.uses("position")) {
        return Err(refusal("message.id contains {position}, which the outbox does not store"));
    }
    Ok(())
}

/// Fails for an unknown relay, whose stored events would all count as missing, and warns if message ids can collide.
async fn check_relay(admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
    preflight::require_current_schema(admin).await?;
    if preflight::inspect(admin, target).await?.record.is_none() {
        let why = format!("this database has no relay named {:?}; check postgres.slot", target.slot());
        return Err(refusal(&why).into());
    }
    for finding in doctor::check_message_ids(admin, target).await? {
        notice(&format!("an event can count as handled in place of another: {}", finding.what));
    }
    Ok(())
}

/// `postgres.password_file` does not apply, because it holds the password for another server.
async fn connect_to_inbox(url: &str) -> anyhow::Result<Admin> {
    let server = Server::parse(url).map_err(|error| ConfigError(format!("read --inbox-url: {error}")))?;
    Admin::connect(&server.without_deadlines(report_wait).allow_pooler()).await.map_err(|error| match error {
        // The usual advice names the relay's settings and role.
        Error::Stop(problem) => anyhow!("{}; check --inbox-url", problem.what),
        other => anyhow!(other.to_string().replace("postgres.url", "--inbox-url")),
    })
}

async fn open_inbox<'a>(admin: &'a Admin, consumer: &'a str) -> anyhow::Result<InboxLookup<'a>> {
    if !operator::has_inbox(admin).await? {
        return Err(
            refusal("the database has no inbox; give the consumer's database with --inbox-url").into()
        );
    }
    let why = format!(
        "the inbox has never seen the consumer {consumer:?}; check --consumer and --inbox-url. If both are right, it has \
         not received any event yet"
    );
    Ok(InboxLookup::open(admin, consumer).await?.ok_or_else(|| refusal(&why))?)
}

/// The counts do not depend on the broker, so a failure is only reported.
async fn read_length(config: &Config, queue: &str) -> Option<QueueLength> {
    let length = async {
        let mut settings = build::publisher(config)?;
        "postrider verify".clone_into(&mut settings.connection_name);
        anyhow::Ok(Box::pin(queue_length(&settings, queue)).await?)
    };
    match length.await {
        Ok(Some(length)) => return Some(length),
        Ok(None) => {
            notice(&format!("the queue {queue:?} does not exist; create it with postrider queue declare"));
        }
        Err(error) => notice(&format!("the length of the queue is unknown: failed to {error:#}")),
    }
    None
}
