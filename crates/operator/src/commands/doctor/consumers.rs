//! Compares the `[[consumer]]` sections with the database's record, the inboxes and the broker.

use postrider_config::{Config, Consumer, build};
use postrider_lookup::consumers::bindings::bound_patterns;
use postrider_lookup::consumers::routing::RecentRoutes;
use postrider_lookup::consumers::{connect_inbox, description};
use postrider_lookup::inbox::inbox_sources;
use postrider_postgres::consumers::{self, Owed, Record, State};
use postrider_postgres::{Admin, Error, FatalProblem, Reason, preflight};
use postrider_rabbitmq::{TopologyError, queue_length};
use postrider_relay::ShellCommand;
use postrider_service::metrics::Side;
use postrider_terminal::table::count;

use super::finding::{Finding, Level};
use super::list::Code;

const APPLY: &str = "postrider consumers apply";
const UNREACHABLE: &str = "has an inbox that cannot be reached";

/// A missing schema or privilege is reported by the other checks.
pub(super) async fn check(admin: &Admin, config: &Config) -> Vec<Finding> {
    let Ok(records) = consumers::recorded(admin, &config.postgres.slot).await else { return Vec::new() };
    let mut findings = Vec::new();
    for Record { description, holds_back, .. } in &records {
        let name = &description.name;
        if !config.consumers.iter().any(|consumer| consumer.name == *name) {
            let what = format!("the configuration lacks the consumer {name:?}, which the database records");
            let forget = ShellCommand::new("postrider consumers forget").argument(name);
            let why = format!("prune, verify and erase refuse to run; if it no longer exists, run {forget}");
            findings.push(Finding::postgres(Code::ConsumerNotSetUp, Level::Warning, what, why));
        } else if let Some(hold) = holds_back {
            let what = format!("the consumer {name:?} {hold}");
            let why = "it held back the last attempt to prune, so the outbox grows";
            findings.push(
                Finding::postgres(Code::ConsumerLacksEvents, Level::Warning, what, why)
                    .fix("postrider verify"),
            );
        }
    }
    let mut asks_api = true;
    for consumer in &config.consumers {
        let record = records.iter().find(|record| record.description.name == consumer.name);
        findings.push(match Box::pin(find_problem(admin, config, consumer, record, &mut asks_api)).await {
            Some(finding) => finding,
            None => Finding::passed(Side::Postgres, format!("the consumer {:?} is set up", consumer.name)),
        });
    }
    findings.extend(Box::pin(unmatched_patterns(admin, config)).await);
    findings
}

async fn unmatched_patterns(admin: &Admin, config: &Config) -> Vec<Finding> {
    if config.consumers.is_empty() {
        return Vec::new();
    }
    let Ok(recent) = RecentRoutes::read(admin, config).await else { return Vec::new() };
    let keys: Vec<_> = recent.routes.iter().take(5).map(|(_, key)| format!("{key:?}")).collect();
    let why = format!(
        "unless its events are rare, it is mistyped; those rows have keys such as {}",
        keys.join(", ")
    );
    let mut findings = Vec::new();
    for consumer in &config.consumers {
        for pattern in recent.unmatched(config, consumer) {
            let (name, rows) = (&consumer.name, count(recent.rows as u64, "row"));
            let what =
                format!("the pattern {pattern:?} of the consumer {name:?} selects none of the latest {rows}");
            findings.push(Finding::postgres(Code::PatternSelectsNothing, Level::Warning, what, &why));
        }
    }
    findings
}

async fn find_problem(
    admin: &Admin,
    config: &Config,
    consumer: &Consumer,
    record: Option<&Record>,
    asks_api: &mut bool,
) -> Option<Finding> {
    let name = &consumer.name;
    let problem = |level, what: &str, why: &str| {
        Finding::postgres(Code::ConsumerNotSetUp, level, format!("the consumer {name:?} {what}"), why)
    };
    let Some(record) = record.filter(|record| !record.patterns.is_empty()) else {
        return Some(problem(Level::Error, "has not been set up", "it may get no events").fix(APPLY));
    };
    if record.description != description(consumer) {
        return Some(problem(Level::Error, "has changed", "its queue is still bound as before").fix(APPLY));
    }
    if record.patterns.iter().any(Owed::awaits_history) {
        let start = ShellCommand::new("postrider consumers start").argument(name);
        let why = format!("it gets no events of those patterns until then; run {start} while the relay runs");
        return Some(problem(Level::Warning, "has not received its history", &why));
    }
    if record.patterns.iter().any(|owed| owed.state == State::Binding) {
        return Some(problem(Level::Error, "is only partly set up", "it may miss events").fix(APPLY));
    }
    let is_removed =
        |owed: &Owed| owed.exchange != consumer.exchange || !consumer.bind.contains(&owed.pattern);
    if let Some(owed) = record.patterns.iter().find(|owed| owed.state != State::Ended && is_removed(owed)) {
        let what = format!("still has the removed pattern {:?}", owed.pattern);
        return Some(problem(Level::Warning, &what, "it may still receive those events").fix(APPLY));
    }
    let in_broker = Box::pin(broker_problem(config, consumer, &record.owner, asks_api)).await;
    if in_broker.as_ref().is_some_and(|finding| finding.level == Level::Error) {
        return in_broker;
    }
    let has_inbox = async {
        match connect_inbox(config, consumer, admin).await? {
            // A login that may not read the inbox can still see that it exists.
            Some(inbox) if preflight::has_inbox(&inbox).await? => {
                inbox_sources(&inbox, name).await.map(|_| true).map_err(leave_grants_to_apply)
            }
            Some(_) => Ok(false),
            None => Ok::<_, Error>(true),
        }
    };
    match has_inbox.await {
        Ok(true) => in_broker,
        Ok(false) => {
            Some(problem(Level::Error, "has no inbox in its database", "it cannot handle events").fix(APPLY))
        }
        Err(Error::Stop(stop)) => {
            let FatalProblem { what, why, cure, .. } = *stop;
            Some(problem(Level::Warning, UNREACHABLE, &format!("{what}: {why}")).fixes(cure))
        }
        Err(error) => Some(problem(Level::Warning, UNREACHABLE, &error.to_string())),
    }
}

/// The usual fix grants the whole table, in which a relay must not read the texts of handlers.
fn leave_grants_to_apply(mut error: Error) -> Error {
    if let Error::Stop(problem) = &mut error
        && problem.reason == Reason::Rights
    {
        problem.why =
            format!("{}; run {APPLY} with --admin, and with --operator for an operator", problem.why);
        problem.cure.clear();
    }
    error
}

/// Only the management API can show bindings. After its first failure, `asks_api` becomes false.
async fn broker_problem(
    config: &Config,
    consumer: &Consumer,
    owner: &str,
    asks_api: &mut bool,
) -> Option<Finding> {
    let problem = |level, what: String, why: &str| {
        Finding::broker(
            Code::ConsumerNotSetUp,
            level,
            format!("the consumer {:?} {what}", consumer.name),
            why,
        )
    };
    let misses = |what| {
        problem(Level::Error, what, "it misses events; after the fix, postrider verify finds them").fix(APPLY)
    };
    let settings = build::publisher(config).ok()?;
    match Box::pin(queue_length(&settings, &consumer.queue)).await {
        Ok(Some(_)) => {}
        Ok(None) => return Some(misses(format!("has no queue {:?}", consumer.queue))),
        Err(error) => {
            let what = "has a queue that cannot be checked".to_owned();
            let finding = problem(Level::Warning, what, &format!("failed to {error}"));
            return Some(if matches!(error, TopologyError::Refused(_)) {
                finding.fix(APPLY)
            } else {
                finding
            });
        }
    }
    let bound = if *asks_api { Box::pin(bound_patterns(config, consumer, owner)).await } else { None };
    *asks_api = bound.is_some();
    let (bound, exchange) = (bound?, consumer.exchange.as_deref().unwrap_or(&settings.exchange));
    if let Some(missing) = consumer.bind.iter().find(|pattern| !bound.contains(pattern)) {
        return Some(misses(format!("is not bound to the exchange {exchange:?} with {missing:?}")));
    }
    let extra = bound.iter().find(|pattern| !consumer.bind.contains(pattern))?;
    let why =
        "verify, prune and erase ignore those events; add the pattern to its section, or remove the binding";
    Some(problem(Level::Warning, format!("is also bound with {extra:?}, which its section lacks"), why))
}
