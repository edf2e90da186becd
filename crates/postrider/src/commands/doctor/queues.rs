//! The queues that events end in, by the management API: whether there are any, and whether they keep what they get.

mod loss;
mod members;
mod policy;
mod rejects;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};

use super::clock;
use super::finding::{Finding, Level};
use super::list::Code;
use crate::http::metrics::Side;
use crate::http_client::management::Management;
use loss::{Loss, Place};
use policy::Policy;
pub(super) use policy::quoted;

/// How long all queues together may be without statistics: a little longer than these take to come.
const STATISTICS_LIMIT: Duration = Duration::from_secs(8);
/// So many exchanges and queues are looked at.
const LOOKS_MAX: usize = 200;

#[derive(Deserialize)]
struct Overview {
    rabbitmq_version: String,
}

#[derive(Deserialize)]
struct Binding {
    destination: String,
    destination_type: String,
}

#[derive(Deserialize)]
struct Exchange {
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
    /// A list where it is empty; none before the first statistics of the queue, or if they are switched off.
    effective_policy_definition: Option<Value>,
    /// The nodes of a quorum queue, and which of them are there.
    #[serde(default)]
    members: Vec<String>,
    #[serde(default)]
    online: Vec<String>,
    leader: Option<String>,
}

impl Queue {
    /// What it was declared with, or has by a policy.
    fn setting(&self, key: &str) -> Option<&Value> {
        let policy = || self.effective_policy_definition.as_ref()?.get(key);
        self.arguments.get(&format!("x-{key}")).or_else(policy)
    }

    fn is_quorum(&self) -> bool {
        self.kind == "quorum"
    }
}

/// The findings about all queues that the exchange leads to, by way of other exchanges as well. `unrouted`: how bad it is
/// if there is none.
pub(super) async fn look(
    management: &Management,
    vhost: &str,
    exchange: &str,
    unrouted: Level,
) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let Some((overview, told)) = management.get_dated::<Overview>(&["overview"]).await? else {
        anyhow::bail!("find the overview of the management API");
    };
    findings.extend(told.and_then(clock::judge));
    let version = overview.rabbitmq_version.split('.').next().and_then(|major| major.parse().ok());
    let names = queues(management, vhost, exchange).await?;
    if names.as_ref().is_some_and(BTreeSet::is_empty) {
        findings.push(unbound(vhost, exchange, unrouted));
    }
    let (mut asked, until) = (Vec::new(), Instant::now() + STATISTICS_LIMIT);
    for name in names.unwrap_or_default() {
        let Some(queue) = queue(management, vhost, &name, until).await? else { continue };
        if queue.effective_policy_definition.is_none() {
            findings.push(without_statistics(vhost, &name));
            continue;
        }
        let mut policy = None;
        if let Some(name) = queue.policy.as_deref().filter(|name| !name.is_empty()) {
            policy = management.get::<Policy>(&["policies", vhost, name]).await?;
        }
        // The later cures begin where this one ends.
        let loss = Loss::of(&queue, policy.clone());
        let policy = match loss.as_ref().and_then(Loss::cured) {
            Some(cured) => Some(cured).filter(|policy| !policy.definition.is_empty()),
            None => policy,
        };
        findings.extend(judge(&queue, loss, vhost));
        asked.push((queue, policy));
    }
    findings.extend(members::judge(asked.iter().map(|(queue, _)| queue)));
    findings.extend(rejects::judge(&asked, vhost, version.unwrap_or_default()));
    Ok(findings)
}

/// What one queue does with what it was given.
fn judge(queue: &Queue, loss: Option<Loss>, vhost: &str) -> Vec<Finding> {
    let name = &queue.name;
    let mut findings = Vec::new();
    if let Some(loss) = loss {
        let what = format!("the queue {name:?} {}: {}", loss.what, loss.place);
        let mut why =
            "the broker confirms an event and later drops it, whether or not anybody has read it".to_owned();
        if let Place::Policy(policy) = &loss.place {
            write!(why, "; the policy is for all queues that match {:?}", policy.pattern)
                .expect("text takes text");
        }
        let finding = Finding::new(Code::QueueDrops, Side::Broker, Level::Warning, what, why);
        findings.push(finding.cure(loss.cure(vhost, name)));
    }
    let why = match (queue.durable, queue.auto_delete) {
        (Some(false), _) => "it is not durable: a restart of the broker loses it with all its messages",
        (_, true) => "it is deleted with all its messages when its last consumer leaves",
        _ => return findings,
    };
    let what = format!("the queue {name:?} does not last");
    let why = format!("{why}; made anew by these commands, it has lost its messages and bindings once more");
    let admin = format!("rabbitmqadmin --vhost={}", quoted(vhost));
    let name = quoted(name);
    let finding = Finding::new(Code::QueueTransient, Side::Broker, Level::Warning, what, why)
        .cure(format!("{admin} delete queue name={name}"))
        .cure(format!("{admin} declare queue name={name} durable=true"));
    findings.push(finding);
    findings
}

fn unbound(vhost: &str, exchange: &str, level: Level) -> Finding {
    let what = format!("no queue is bound to the exchange {exchange:?}");
    let why =
        "an event that no queue takes is returned; the cure takes a queue that is there, and any routing key";
    let (vhost, source) = (quoted(vhost), quoted(exchange));
    Finding::new(Code::Unbound, Side::Broker, level, what, why).cure(format!(
        "rabbitmqadmin --vhost={vhost} declare binding source={source} destination=QUEUE routing_key='#'"
    ))
}

fn without_statistics(vhost: &str, name: &str) -> Finding {
    let what = format!("the management API has no statistics of the queue {name:?}");
    let why = "whether a policy drops its messages is not known; this shows them all";
    Finding::new(Code::QueueStatistics, Side::Broker, Level::Warning, what, why)
        .cure(format!("rabbitmqctl list_policies --vhost {}", quoted(vhost)))
}

/// None if there is no such exchange.
async fn queues(
    management: &Management,
    vhost: &str,
    exchange: &str,
) -> anyhow::Result<Option<BTreeSet<String>>> {
    let Some(found) = management.get::<Exchange>(&["exchanges", vhost, exchange]).await? else {
        return Ok(None);
    };
    let queues = queues_of(management, vhost, exchange).await?;
    if !queues.is_empty() {
        return Ok(Some(queues));
    }
    let mut alternate = found.arguments.get("alternate-exchange").cloned();
    if let Some(name) = found.policy.as_deref().filter(|name| !name.is_empty()) {
        let policy = management.get::<Policy>(&["policies", vhost, name]).await?;
        alternate = alternate.or_else(|| policy?.definition.get("alternate-exchange").cloned());
    }
    match alternate.as_ref().and_then(Value::as_str) {
        Some(alternate) => queues_of(management, vhost, alternate).await.map(Some),
        None => Ok(Some(queues)),
    }
}

async fn queues_of(management: &Management, vhost: &str, exchange: &str) -> anyhow::Result<BTreeSet<String>> {
    let (mut exchanges, mut at, mut queues) = (vec![exchange.to_owned()], 0, BTreeSet::new());
    while at < exchanges.len() && at + queues.len() < LOOKS_MAX {
        let path = ["exchanges", vhost, &exchanges[at], "bindings", "source"];
        for Binding { destination, destination_type } in
            management.get::<Vec<Binding>>(&path).await?.unwrap_or_default()
        {
            if destination_type == "queue" {
                queues.insert(destination);
            } else if !exchanges.contains(&destination) {
                exchanges.push(destination);
            }
        }
        at += 1;
    }
    Ok(queues)
}

/// A queue with the policy that it has: RabbitMQ 3.10 tells that with its statistics, every five seconds.
async fn queue(
    management: &Management,
    vhost: &str,
    name: &str,
    until: Instant,
) -> anyhow::Result<Option<Queue>> {
    loop {
        let found = management.get::<Queue>(&["queues", vhost, name]).await?;
        let complete = found.as_ref().is_none_or(|queue| queue.effective_policy_definition.is_some());
        if complete || Instant::now() > until {
            return Ok(found);
        }
        sleep(Duration::from_millis(500)).await;
    }
}
