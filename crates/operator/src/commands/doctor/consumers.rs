//! Compares the `[[consumer]]` sections with the database's record, the inboxes and the broker.

use postrider_config::{Config, Consumer, build};
use postrider_lookup::consumers::{connect_inbox, description};
use postrider_lookup::http_client::management::Management;
use postrider_postgres::consumers::{self, Record};
use postrider_postgres::{Admin, Error, preflight};
use postrider_rabbitmq::{TopologyError, queue_length};
use postrider_relay::ShellCommand;
use postrider_service::metrics::Side;
use serde_json::Value;

use super::finding::{Finding, Level};
use super::list::Code;

const APPLY: &str = "postrider consumers apply";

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
    for consumer in &config.consumers {
        let record = records.iter().find(|record| record.description.name == consumer.name);
        findings.push(match Box::pin(find_problem(admin, config, consumer, record)).await {
            Some(finding) => finding,
            None => Finding::passed(Side::Postgres, format!("the consumer {:?} is set up", consumer.name)),
        });
    }
    findings
}

async fn find_problem(
    admin: &Admin,
    config: &Config,
    consumer: &Consumer,
    record: Option<&Record>,
) -> Option<Finding> {
    let name = &consumer.name;
    let problem = |level, what: &str, why: &str| {
        Finding::postgres(Code::ConsumerNotSetUp, level, format!("the consumer {name:?} {what}"), why)
    };
    match record {
        Some(record) if record.description != description(consumer) => {
            return Some(
                problem(Level::Error, "has changed", "its queue is still bound as before").fix(APPLY),
            );
        }
        Some(record) if record.is_started => {}
        Some(_) if consumer.history => {
            let start = ShellCommand::new("postrider consumers start").argument(name);
            let why = format!("it gets no events until then; run {start} while the relay runs");
            return Some(problem(Level::Warning, "has not received its history", &why));
        }
        _ => return Some(problem(Level::Error, "has not been set up", "it may get no events").fix(APPLY)),
    }
    let in_broker = Box::pin(broker_problem(config, consumer)).await;
    if in_broker.as_ref().is_some_and(|finding| finding.level == Level::Error) {
        return in_broker;
    }
    let has_inbox = async {
        match connect_inbox(consumer, admin).await? {
            Some(inbox) => preflight::has_inbox(&inbox).await,
            None => Ok::<_, Error>(true),
        }
    };
    match has_inbox.await {
        Ok(true) => in_broker,
        Ok(false) => {
            Some(problem(Level::Error, "has no inbox in its database", "it cannot handle events").fix(APPLY))
        }
        Err(error) => {
            Some(problem(Level::Warning, "has an inbox that cannot be reached", &error.to_string()))
        }
    }
}

/// Only the management API can show bindings.
async fn broker_problem(config: &Config, consumer: &Consumer) -> Option<Finding> {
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
    let length = match Box::pin(queue_length(&settings, &consumer.queue)).await {
        Ok(Some(length)) => length,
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
    };
    let endpoint = settings.endpoints.first()?;
    let api = Management::parse(config.rabbitmq.management_url.as_ref()?.expose()).ok()?;
    let api = api.or_login(endpoint.login(), &endpoint.password().ok()?);
    let exchange = consumer.exchange.as_deref().unwrap_or(&settings.exchange);
    let (kind, destination) =
        length.hash_exchange.as_ref().map_or(("q", &consumer.queue), |name| ("e", name));
    let bindings: Vec<Value> =
        api.get(&["bindings", endpoint.vhost(), "e", exchange, kind, destination]).await.ok()??;
    let bound: Vec<_> = bindings.iter().filter_map(|binding| binding["routing_key"].as_str()).collect();
    if let Some(missing) = consumer.bind.iter().find(|pattern| !bound.contains(&pattern.as_str())) {
        return Some(misses(format!("is not bound to the exchange {exchange:?} with {missing:?}")));
    }
    let extra = bound.iter().find(|pattern| !consumer.bind.iter().any(|own| own == *pattern))?;
    let why =
        "verify, prune and erase ignore those events; add the pattern to its section, or remove the binding";
    Some(problem(Level::Warning, format!("is also bound with {extra:?}, which its section lacks"), why))
}
