//! Tries the exchanges and routing keys that events really have, because permissions can depend on both.

use std::collections::{BTreeMap, BTreeSet};

use postrider_config::Config;
use postrider_lookup::http_client::queue_finder::{Answers, QueueFinder};
use postrider_lookup::routes;
use postrider_postgres::{Admin, RelayTarget};
use postrider_rabbitmq::{Endpoint, Settings, WriteFound, first_refused_key};
use postrider_terminal::table::escape;

use super::definitions::command;
use super::finding::{Finding, Level};
use super::list::Code;
use crate::tables::messages;
use crate::tables::sample::{Rows, describe_table};

/// The most exchanges to try. Each needs a connection.
const EXCHANGES_MAX: usize = 10;

/// The routing keys of each exchange.
pub(super) type Destinations = BTreeMap<String, BTreeSet<String>>;

/// Collects the destinations of the last rows and of the unsent rows of each outbox table that the role may read, and the
/// configured one if it is the same for all events.
pub(super) async fn destinations(admin: &Admin, target: &RelayTarget, config: &Config) -> Destinations {
    let mut pairs = Vec::new();
    if let Some((exchange, key)) =
        config.rabbitmq.exchange.constant().zip(config.rabbitmq.routing_key.constant())
    {
        pairs.push((exchange.to_owned(), key.to_owned()));
    }
    for name in target.tables() {
        let Ok(table) = describe_table(admin, name).await else { continue };
        for rows in [Rows::Last, Rows::Unsent(target)] {
            let Ok(found) = messages::destinations(admin, config, &table, rows).await else { break };
            pairs.extend(found);
        }
    }
    let mut destinations = Destinations::new();
    for (exchange, key) in pairs {
        destinations.entry(exchange).or_default().insert(key);
    }
    destinations
}

/// Reports the first refusal for each exchange. Other checks report a broker that cannot be used at all.
pub(super) async fn check(
    endpoint: &Endpoint,
    settings: &Settings,
    destinations: &Destinations,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (exchange, keys) in destinations.iter().take(EXCHANGES_MAX) {
        // The relay declares only `rabbitmq.exchange`. Every other exchange must already exist.
        let declare = settings.declare && *exchange == settings.exchange;
        let settings = Settings { exchange: exchange.clone(), declare, ..settings.clone() };
        let Ok(Some((key, refusal))) = Box::pin(first_refused_key(endpoint, &settings, keys)).await else {
            continue;
        };
        findings.extend(match refusal {
            WriteFound::Topics(reply) => {
                let what =
                    format!("failed to publish to exchange {exchange:?} with routing key {key:?}: {reply}");
                let why = "events with this key would be quarantined (channel_closed)";
                let list = command("rabbitmqctl list_user_topic_permissions").argument(endpoint.login());
                Some(Finding::broker(Code::TopicPermissions, Level::Error, what, why).fix(list))
            }
            other => publish_finding(&other, endpoint, exchange),
        });
    }
    findings
}

/// Names the routes for which the management API shows no queue. Another check reports an API that cannot be used.
pub(super) async fn unbound_routes(
    config: &Config,
    destinations: &Destinations,
    level: Level,
) -> Option<Finding> {
    let (finder, mut answers, mut unbound) = (QueueFinder::new(config)?, Answers::new(), Vec::new());
    for (exchange, keys) in destinations.iter().take(EXCHANGES_MAX) {
        for key in keys.iter().filter(|key| !config.rabbitmq.is_optional(key)) {
            if finder.bound(exchange, key, None, &mut answers).await.ok()?.is_empty() {
                unbound.push(escape(&routes::describe(exchange, key)));
            }
        }
    }
    let what = format!("rows of the outbox have routes without a queue: {}", unbound.join("; "));
    let why = if level == Level::Note {
        "their events are dropped"
    } else {
        "their events are quarantined; bind a queue, or add their keys to rabbitmq.optional_keys if they need no subscriber"
    };
    (!unbound.is_empty()).then(|| Finding::broker(Code::Unbound, level, what, why))
}

pub(super) fn publish_finding(found: &WriteFound, endpoint: &Endpoint, exchange: &str) -> Option<Finding> {
    match found {
        WriteFound::Allowed => None,
        WriteFound::Topics(reply) => {
            let what = format!("topic permissions limit what may be published to the exchange {exchange:?}");
            let why = format!(
                "an event with a forbidden routing key is quarantined (channel_closed); the broker \
                 answered a test key with {reply}"
            );
            let list = command("rabbitmqctl list_user_topic_permissions").argument(endpoint.login());
            Some(Finding::broker(Code::TopicPermissions, Level::Warning, what, why).fix(list))
        }
        WriteFound::Refused(reply) if !reply.contains("refused") && !reply.contains("internal exchange") => {
            let what = format!("failed to publish to exchange {exchange:?}: {reply}");
            Some(Finding::broker(Code::StepFailed, Level::Error, what, ""))
        }
        WriteFound::Refused(reply) if reply.contains("internal exchange") => {
            let what = format!("failed to publish to exchange {exchange:?}: {reply}");
            let why = "clients cannot publish to an internal exchange; set rabbitmq.exchange to another exchange \
                 and bind this one to it";
            Some(Finding::broker(Code::ExchangeWrite, Level::Error, what, why))
        }
        WriteFound::Refused(reply) => {
            let what = format!("failed to publish to exchange {exchange:?}: {reply}");
            let why = "every event would be quarantined (channel_closed); the command below grants all \
                 permissions in the virtual host, but narrower patterns also work";
            Some(Finding::broker(Code::ExchangeWrite, Level::Error, what, why).fix(permissions(endpoint)))
        }
        WriteFound::Blocked(reason) => {
            let what = "the broker is blocked";
            let why = format!("it accepts no messages until its alarm clears ({reason})");
            Some(Finding::broker(Code::Blocked, Level::Error, what, why).fix("rabbitmq-diagnostics alarms"))
        }
    }
}

pub(super) fn permissions(endpoint: &Endpoint) -> String {
    let set = command("rabbitmqctl set_permissions").option("--vhost", endpoint.vhost());
    set.argument(endpoint.login()).argument(".*").argument(".*").argument(".*").to_string()
}
