//! `postrider verify`: compares the outbox with the inboxes of its consumers.
//!
//! The inbox alone says which events are handled. For the others, the states of `find` say whether the relay still has them.

pub(crate) mod arguments;
mod order;
mod repair;
mod report;
mod subjects;

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use postrider_config::{Config, ConfigError, Loaded, SecretUrl, build};
use postrider_lookup::comparison::doubts::refusal;
use postrider_lookup::comparison::inbox::Inbox;
use postrider_lookup::comparison::preconditions::{check_relay, check_scan, check_settings};
use postrider_lookup::comparison::subject::Subject;
use postrider_lookup::comparison::{Comparison, Options};
use postrider_lookup::consumers::connect_inbox;
use postrider_lookup::events::{EventFilter, is_earlier, resolve_time};
use postrider_lookup::evidence::scan::Scan;
use postrider_lookup::evidence::scan::selection::Selection;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::preflight::Intent;
use postrider_postgres::{Admin, Error, RelayTarget, prune};
use postrider_rabbitmq::{QueueLength, queue_length};
use postrider_terminal::progress::Progress;
use postrider_terminal::table::{count, escape};
use postrider_terminal::{notice, print, print_json};
use serde_json::json;

use self::arguments::Verify;
use self::report::Report;
use crate::connection::{check_event_times, connect_to_relay};
use crate::event_table::look_up;
use crate::exit::{EXIT_USAGE, exit_code};
use crate::selection;
use crate::selection::options::Selector;

/// The default of `--until`, as an age. A healthy system has handled an event long before.
const SETTLED_AFTER_S: u64 = 300;
/// In a table without an event time, the latest rows are compared too. The command waits this long for their events.
const GRACE: Duration = Duration::from_secs(10);

/// What the comparisons of all consumers share.
struct Run<'a> {
    loaded: &'a Loaded,
    args: &'a Verify,
    admin: &'a Admin,
    target: RelayTarget,
    filter: EventFilter,
    default_until: Option<String>,
}

/// Runs `postrider verify`.
pub(crate) async fn verify(loaded: &Loaded, args: &Verify) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    selection::check_aggregates(config, &args.filter.aggregate)?;
    check_settings(config)?;
    let target = selection::target(config, args.filter.table.as_ref())?;
    let intent = if args.repair { Intent::UseTables } else { Intent::ReadTables };
    let admin = &connect_to_relay(config, intent).await?;
    check_relay(admin, &target).await?;
    let subjects = subjects::choose(admin, config, args).await?;
    let filter = selection::resolve(admin, &target, &args.filter).await?;
    let default_until = match filter.until {
        Some(_) => None,
        None => resolve_time(admin, "now", SETTLED_AFTER_S).await?.ok(),
    };
    let run = Run { loaded, args, admin, target, filter, default_until };
    if args.consumer.is_none() {
        return Box::pin(run.check_all(&subjects)).await;
    }
    let report = Box::pin(run.check(&subjects[0])).await?;
    if args.output.json {
        print_json(&report)?;
    }
    Ok(exit_code(report.passes()))
}

impl Run<'_> {
    /// A consumer that cannot be compared does not hide the losses of the others.
    async fn check_all(&self, subjects: &[Subject<'_>]) -> anyhow::Result<ExitCode> {
        let (mut reports, mut code) = (Vec::new(), 0);
        for subject in subjects {
            if !self.args.output.json {
                let gap = if reports.is_empty() { "" } else { "\n" };
                print(&format!("{gap}consumer {}\n", escape(subject.name)))?;
            }
            let (report, own_code) = match Box::pin(self.check(subject)).await {
                Ok(report) => (serde_json::to_value(&report)?, u8::from(!report.passes())),
                Err(error) => {
                    let message = match error.downcast_ref() {
                        Some(Error::Stop(problem)) => problem.to_string(),
                        _ => format!("failed to {error:#}"),
                    };
                    notice(&format!("consumer {:?}: {message}", subject.name));
                    let code = if error.is::<ConfigError>() { EXIT_USAGE } else { 1 };
                    (json!({"consumer": subject.name, "error": message}), code)
                }
            };
            reports.push(report);
            code = code.max(own_code);
        }
        if self.args.output.json {
            print_json(&json!({"consumers": reports}))?;
        }
        Ok(ExitCode::from(code))
    }

    /// Compares one consumer, repairs it if asked to, and prints all but the JSON.
    async fn check(&self, subject: &Subject<'_>) -> anyhow::Result<Report> {
        let Self { loaded, args, admin, target, filter, default_until } = self;
        let config = &loaded.config;
        if subject.awaits_history {
            // A repair would send the history to a queue that is not ready for it.
            return Err(
                refusal("the consumer has not received its history; run postrider consumers start").into()
            );
        }
        let inbox_admin = self.connect_inbox(subject).await?;
        let inbox = Inbox::open(&inbox_admin, subject).await?;
        let (scan, grace) = Box::pin(self.scan(subject)).await?;
        let options =
            Options { ids: &args.filter.id, types: &args.filter.types, limit: args.limit as usize, grace };
        let mut comparison = Comparison::begin(admin, config, options, subject, &scan, &inbox).await?;
        let mut progress =
            Progress::begin("events compared", scan.pages().iter().map(|page| page.rows).sum());
        let mut done = 0;
        for page in scan.pages() {
            Box::pin(comparison.add(page)).await?;
            done += page.rows;
            progress.set_done(done);
        }
        drop(progress);

        let mut outcome = comparison.finish();
        if !outcome.doubts.is_empty() {
            return Err(refusal(&outcome.doubts.join(". Also, ")).into());
        }
        let length = match subject.queue {
            Some(name) => read_length(config, name).await,
            None => None,
        };
        // This comes last, so that it includes the rows that were pruned during the comparison.
        outcome.pruned_until = pruned_until(admin, target, filter.since.as_deref()).await?;
        if let (Some(pruned), Some(since)) = (&outcome.pruned_until, &subject.since)
            && is_earlier(admin, (pruned, 0), (since, 0)).await?
        {
            outcome.pruned_until = None;
        }
        let hash_exchange = repair::hash_exchange(subject.section, length.as_ref());
        let destination = repair::destination(subject, &outcome.missing, hash_exchange.as_deref());
        let repair = if args.repair {
            let overtaken = if args.out_of_order {
                HashSet::new()
            } else {
                let queued = length.as_ref().filter(|length| length.messages > 0).map(|_| subject.bind);
                let progress = order::Progress { inbox: &inbox, queued };
                Box::pin(order::overtaken((admin, config), &scan, &outcome.missing, &progress)).await?
            };
            Some(
                repair::send((admin, target, config), &scan, &outcome.missing, &overtaken, destination)
                    .await?,
            )
        } else {
            None
        };
        let period = (filter.since.clone(), filter.until.clone().or_else(|| default_until.clone()));
        let mut report = Report::new(outcome, subject, length.as_ref(), period, repair);
        report.add_steps(&repair::command(loaded, args, subject, filter), &filter.ids);
        if config.rabbitmq.management_url.is_some() {
            look_up(config, &mut report.events).await;
        }
        if !args.output.json {
            print(&report.page())?;
        }
        let remarks = report.remarks(subject, &scan, &inbox.lookup, destination.is_some());
        for remark in remarks.iter().chain(&report.password_remark(loaded, args)) {
            notice(remark);
        }
        match report.unproven() {
            Some(line) if args.output.json => notice(&line),
            Some(line) => print(&(line + "\n"))?,
            None => {}
        }
        Ok(report)
    }

    async fn connect_inbox(&self, subject: &Subject<'_>) -> anyhow::Result<Admin> {
        let url = self.args.inbox_url.as_deref().or(self.loaded.inbox_url.as_ref().map(SecretUrl::expose));
        let own = match (subject.section, url) {
            (Some(section), _) => connect_inbox(&self.loaded.config, section, self.admin).await?,
            (None, Some(url)) => Some(subjects::connect(url).await?),
            (None, None) => None,
        };
        Ok(own.unwrap_or_else(|| self.admin.clone()))
    }

    /// Selects the rows to compare. Also returns how long to wait for the latest events.
    async fn scan(&self, subject: &Subject<'_>) -> anyhow::Result<(Scan<'_>, Duration)> {
        let Self { args, admin, target, filter, default_until, .. } = self;
        // The comparison applies --type itself, in order to notice a value that leaves out handled events.
        let selection = Selection {
            filter: &EventFilter { types: Vec::new(), ..filter.clone() },
            default_until: default_until.as_deref(),
            sent_since: subject.since.as_deref(),
            deletable: &[],
        };
        let scan = Scan::begin(admin, target, selection).await?;
        check_scan(&scan)?;
        let mut grace = Duration::ZERO;
        if let Some(until) = default_until {
            describe_default_until(&scan, until).await?;
            match scan.table_without_times() {
                Some(_) if scan.has_commit_times() => grace = GRACE,
                None if filter.since.is_none() => check_event_times(admin, target).await?,
                _ => {}
            }
        }
        match explain_empty_period(admin, &args.filter, &scan).await? {
            Some(why) => Err(refusal(&why).into()),
            None => Ok((scan, grace)),
        }
    }
}

/// The time of the latest pruned event, if that is within the period. The time of the relay's set-up begins no period: it only
/// leaves out the rows that are older than the relay.
async fn pruned_until(
    admin: &Admin,
    target: &RelayTarget,
    since: Option<&str>,
) -> anyhow::Result<Option<String>> {
    let Some(since) = since else { return Ok(None) };
    let is_set_up = "select from postrider.relay where slot = $1 and $2::timestamptz in (created_at, date_trunc('second', created_at))";
    if admin.exists("read the relay's record", Operation::Operate, is_set_up, &[target.slot(), since]).await?
    {
        return Ok(None);
    }
    Ok(prune::pruned_until(admin, target, since).await?)
}

async fn describe_default_until(scan: &Scan<'_>, until: &str) -> anyhow::Result<()> {
    if let Some(table) = scan.table_without_times() {
        let advice =
            if scan.has_commit_times() { "; --until 5m leaves them out by their commit time" } else { "" };
        notice(&format!(
            "the table {table} has no event time, so events that are on their way can count as missing{advice}"
        ));
    }
    match scan.count_recent().await? {
        0 if scan.table_without_times().is_some() => {}
        0 => notice(&format!("--until is {until}")),
        rows => notice(&format!(
            "--until is {until}, which leaves out {}; give --until now to compare all",
            count(rows, "newer event")
        )),
    }
    Ok(())
}

/// Says why `--since` and `--until` cannot select an event. A period in which nothing has happened is not such a reason.
async fn explain_empty_period(
    admin: &Admin,
    filter: &Selector,
    scan: &Scan<'_>,
) -> anyhow::Result<Option<String>> {
    let [since, until] =
        [&filter.since, &filter.until].map(|time| time.as_ref().map(|time| (&*time.text, time.ago_s)));
    let since = since.unwrap_or(("-infinity", 0));
    let why = match until {
        Some(until) if !is_earlier(admin, since, until).await? => "--since is not before --until",
        _ if filter.since.is_none() => return Ok(None),
        // Such a period makes sense only for timers.
        _ if scan.pages().is_empty() && is_earlier(admin, ("now", 0), since).await? => {
            "--since is in the future"
        }
        None if scan.has_event_times() && !is_earlier(admin, since, ("now", SETTLED_AFTER_S)).await? => {
            "--until is five minutes ago by default, and --since is not before that; give an earlier --since, or --until now"
        }
        _ => return Ok(None),
    };
    Ok(Some(format!("the period is empty, because {why}")))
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
            notice(&format!(
                "the queue {queue:?} does not exist; create it with postrider consumers apply or postrider queue declare"
            ));
        }
        Err(error) => notice(&format!("the length of the queue is unknown: failed to {error:#}")),
    }
    None
}
