//! Uses the management API to check that queues are bound to the exchange and do not drop messages.

mod bindings;
mod delays;
mod loss;
mod members;
mod partitions;
mod policy;
mod rejects;
mod settings;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use postrider_lookup::http_client::management::Management;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use self::loss::{Loss, Source};
use self::policy::Policy;
use super::clock;
use super::definitions::{self, command};
use super::finding::{Finding, Level};
use super::list::Code;

/// The total time to wait for queue statistics, which RabbitMQ refreshes every five seconds.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Deserialize)]
struct Overview {
    rabbitmq_version: String,
}

#[derive(Deserialize)]
struct Binding {
    destination: String,
    destination_type: String,
    #[serde(default)]
    routing_key: String,
}

#[derive(Deserialize)]
struct Exchange {
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    arguments: Map<String, Value>,
    policy: Option<String>,
}

#[derive(Deserialize)]
struct Queue {
    name: String,
    #[serde(default, rename = "type")]
    kind: String,
    durable: Option<bool>,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    arguments: Map<String, Value>,
    policy: Option<String>,
    operator_policy: Option<String>,
    /// An object, or `[]` if no policy applies. Absent until the queue has statistics, or if they are
    /// disabled.
    effective_policy_definition: Option<Value>,
    /// The nodes that host a replica of a quorum queue.
    #[serde(default)]
    members: Vec<String>,
    #[serde(default)]
    online: Vec<String>,
    leader: Option<String>,
    /// `disabled`, or a description of the setting. Absent before RabbitMQ 4.3.
    delayed_retry: Option<String>,
}

/// Where the messages of an exchange can go.
#[derive(Default)]
struct Destinations {
    /// The exchanges on the way, including the first.
    exchanges: Vec<String>,
    queues: BTreeSet<String>,
    /// The bindings on the way, each with its source.
    bindings: Vec<(String, Binding)>,
}

/// Checks every queue reachable from `exchange`, following exchange-to-exchange bindings.
///
/// `unrouted` is the level to report if there is no such queue.
pub(super) async fn check(
    api: &Management,
    vhost: &str,
    exchange: &str,
    unrouted: Level,
) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let Some((overview, broker_time)) = api.get_dated::<Overview>(&["overview"]).await? else {
        anyhow::bail!("find the overview of the management API");
    };
    findings.extend(broker_time.and_then(clock::check));
    let version = overview.rabbitmq_version.split('.').next().and_then(|major| major.parse().ok());
    let reached = destinations(api, vhost, exchange).await?;
    if reached.as_ref().is_some_and(|reached| reached.queues.is_empty()) {
        findings.push(unbound(vhost, exchange, unrouted));
    }
    let reached = reached.unwrap_or_default();
    findings.extend(bindings::check(api, vhost, &reached.bindings).await?);
    findings.extend(partitions::check(api, vhost, &reached.exchanges, version.unwrap_or_default()).await?);
    let (mut checked, deadline) = (Vec::new(), Instant::now() + STATISTICS_TIMEOUT);
    for name in reached.queues {
        let Some(queue) = fetch_queue(api, vhost, &name, deadline).await? else { continue };
        // A stream keeps messages by retention, whether or not they were read, and has no dead-lettering.
        if queue.kind == "stream" {
            continue;
        }
        if queue.effective_policy_definition.is_none() {
            findings.push(without_statistics(vhost, &name));
            continue;
        }
        let policy = fetch_policy(api, vhost, queue.policy.as_deref()).await?;
        // Later fixes rewrite the same policy, so they must build on the result of this fix.
        let loss = Loss::of(&queue, policy.clone());
        let mut policy = match loss.as_ref().and_then(Loss::fixed_policy) {
            Some(fixed_policy) => Some(fixed_policy).filter(|policy| !policy.definition.is_empty()),
            None => policy,
        };
        findings.extend(check_queue(&queue, loss, vhost));
        findings.extend(delays::check(&queue, &mut policy, vhost));
        findings.extend(check_dead_letters(api, vhost, &queue).await?);
        checked.push((queue, policy));
    }
    findings.extend(members::check(checked.iter().map(|(queue, _)| queue)));
    findings.extend(rejects::check(&checked, vhost, version.unwrap_or_default()));
    Ok(findings)
}

/// Reports a queue that drops messages or is not durable.
fn check_queue(queue: &Queue, loss: Option<Loss>, vhost: &str) -> Vec<Finding> {
    let name = &queue.name;
    let mut findings = Vec::new();
    if let Some(loss) = loss {
        let what = format!("the queue {name:?} {}: {}", loss.what, loss.source);
        let mut why = "the broker can drop a confirmed event before any consumer has read it".to_owned();
        if let Source::Policy(policy) = &loss.source {
            write!(why, "; the policy applies to all queues that match {:?}", policy.pattern)
                .expect("writing to a String cannot fail");
        }
        let finding = Finding::broker(Code::QueueDrops, Level::Warning, what, why);
        findings.push(finding.fix(loss.fix(vhost, name)));
    }
    let why = match (queue.durable, queue.auto_delete) {
        (Some(false), _) => "it is not durable, so a broker restart deletes it with its messages",
        (_, true) => "it is deleted with all its messages when its last consumer leaves",
        _ => return findings,
    };
    let what = format!("the queue {name:?} is transient");
    let why = format!("{why}; recreating it with these commands also deletes its messages and bindings");
    let finding = Finding::broker(Code::QueueTransient, Level::Warning, what, why)
        .fix(command("rabbitmqctl delete_queue").option("--vhost", vhost).argument(name))
        .fix(definitions::import(&json!({"queues": [definitions::queue(vhost, name)]})));
    findings.push(finding);
    findings
}

/// Reports a dead-letter exchange that does not exist or leads to no queue.
async fn check_dead_letters(api: &Management, vhost: &str, queue: &Queue) -> anyhow::Result<Option<Finding>> {
    let text = |key| queue.setting(key).and_then(Value::as_str);
    let (problem, missing) = match (text("dead-letter-exchange"), text("dead-letter-routing-key")) {
        (None, _) | (Some(""), None) => return Ok(None),
        (Some(""), Some(target)) => {
            if api.get::<Value>(&["queues", vhost, target]).await?.is_some() {
                return Ok(None);
            }
            let missing = json!({"queues": [definitions::queue(vhost, target)]});
            (format!("the queue {target:?}, which does not exist"), missing)
        }
        (Some(exchange), key) => {
            let problem = match destinations(api, vhost, exchange).await? {
                None => "does not exist",
                Some(reached) if reached.queues.is_empty() => "has no queue bound",
                Some(_) => return Ok(None),
            };
            let missing = definitions::dead_letter_queue(vhost, exchange, key.unwrap_or("#"));
            (format!("the exchange {exchange:?}, which {problem}"), missing)
        }
    };
    let what = format!("the queue {:?} sends dead letters to {problem}", queue.name);
    let why = if text("dead-letter-strategy") == Some("at-least-once") && queue.rejects_when_full() {
        "they accumulate in the queue, where no consumer can read them"
    } else {
        "the broker drops messages that expire, overflow, are rejected or reach the delivery limit"
    };
    Ok(Some(Finding::broker(Code::QueueDrops, Level::Warning, what, why).fix(definitions::import(&missing))))
}

fn unbound(vhost: &str, exchange: &str, level: Level) -> Finding {
    let what = format!("no queue is bound to the exchange {exchange:?}");
    let why = "the broker returns events that reach no queue; replace QUEUE below with the name of an existing \
         queue";
    let binding = definitions::binding(vhost, exchange, "QUEUE", "#");
    let bind = definitions::import(&json!({"bindings": [binding]}));
    Finding::broker(Code::Unbound, level, what, why).fix(bind)
}

fn without_statistics(vhost: &str, name: &str) -> Finding {
    let what = format!("the management API has no statistics for the queue {name:?}");
    let why = "its effective policy is unknown; check the policies yourself";
    Finding::broker(Code::QueueStatistics, Level::Warning, what, why)
        .fix(command("rabbitmqctl list_policies").option("--vhost", vhost))
}

/// Returns what is behind the exchange or its alternate exchange, or `None` if the exchange does not
/// exist.
async fn destinations(api: &Management, vhost: &str, exchange: &str) -> anyhow::Result<Option<Destinations>> {
    let Some(found) = api.get::<Exchange>(&["exchanges", vhost, exchange]).await? else {
        return Ok(None);
    };
    let reached = follow_bindings(api, vhost, exchange).await?;
    if !reached.queues.is_empty() {
        return Ok(Some(reached));
    }
    let policy = fetch_policy(api, vhost, found.policy.as_deref()).await?;
    let key = "alternate-exchange";
    let alternate = found.arguments.get(key).or_else(|| policy.as_ref()?.definition.get(key));
    match alternate.and_then(Value::as_str) {
        Some(alternate) => follow_bindings(api, vhost, alternate).await.map(Some),
        None => Ok(Some(reached)),
    }
}

async fn follow_bindings(api: &Management, vhost: &str, exchange: &str) -> anyhow::Result<Destinations> {
    let mut reached = Destinations { exchanges: vec![exchange.to_owned()], ..Destinations::default() };
    let mut at = 0;
    while let Some(source) = reached.exchanges.get(at).cloned() {
        let bindings: Vec<Binding> =
            api.get(&["exchanges", vhost, &source, "bindings", "source"]).await?.unwrap_or_default();
        for binding in bindings {
            if binding.destination_type == "queue" {
                reached.queues.insert(binding.destination.clone());
            } else if !reached.exchanges.contains(&binding.destination) {
                reached.exchanges.push(binding.destination.clone());
            }
            reached.bindings.push((source.clone(), binding));
        }
        at += 1;
    }
    Ok(reached)
}

async fn fetch_policy(api: &Management, vhost: &str, name: Option<&str>) -> anyhow::Result<Option<Policy>> {
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
    api.get(&["policies", vhost, name]).await
}

/// Fetches a queue, polling until it has statistics. RabbitMQ 3.10 omits the effective policy before that.
async fn fetch_queue(
    api: &Management,
    vhost: &str,
    name: &str,
    deadline: Instant,
) -> anyhow::Result<Option<Queue>> {
    loop {
        let found = api.get::<Queue>(&["queues", vhost, name]).await?;
        let complete = found
            .as_ref()
            .is_none_or(|queue| queue.kind == "stream" || queue.effective_policy_definition.is_some());
        if complete || Instant::now() > deadline {
            return Ok(found);
        }
        sleep(Duration::from_millis(500)).await;
    }
}
