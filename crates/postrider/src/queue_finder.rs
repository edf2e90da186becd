//! Asks RabbitMQ's management API which queue makes a route fail. AMQP itself does not say.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use postrider_rabbitmq::Endpoint;
use serde::Deserialize;
use serde_json::Value;

use crate::config::{Config, build};
use crate::http_client::management::Management;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Each inspected queue takes one request.
const INSPECTED_MAX: usize = 100;
const NAMED_MAX: usize = 5;

/// The management API and the broker login.
#[derive(Clone)]
pub(crate) struct QueueFinder {
    api: Management,
    endpoint: Endpoint,
}

#[derive(Deserialize)]
struct Binding {
    destination: String,
    destination_type: String,
    routing_key: String,
}

/// How likely a queue is to be the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    Bound,
    RejectsWhenFull,
    FullOrDown,
}

impl QueueFinder {
    /// Returns `None` unless `rabbitmq.management_url` is set.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        let api = Management::parse(config.rabbitmq.management_url.as_ref()?.expose()).ok()?;
        Some(Self { api, endpoint: build::publisher(config).ok()?.endpoints.into_iter().next()? })
    }

    /// Returns those of the route's queues that are the most likely to reject its messages.
    pub(crate) async fn find(&self, exchange: &str, routing_key: &str) -> anyhow::Result<Vec<String>> {
        let password = self.endpoint.password().map_err(|error| anyhow!("read the password {error}"))?;
        let api = self.api.clone().or_login(self.endpoint.login(), &password);
        let vhost = self.endpoint.vhost();
        let search = async {
            let mut queues = Vec::new();
            for name in
                routed_queues(&api, vhost, exchange, routing_key).await?.into_iter().take(INSPECTED_MAX)
            {
                let queue = api.get::<Value>(&["queues", vhost, &name]).await?;
                queues.extend(queue.map(|queue| (suspicion(&queue), name)));
            }
            let highest = queues.iter().map(|(suspicion, _)| *suspicion).max();
            queues.retain(|(suspicion, _)| Some(*suspicion) == highest);
            Ok(queues.into_iter().map(|(_, name)| name).take(NAMED_MAX).collect())
        };
        Box::pin(tokio::time::timeout(TIMEOUT, search)).await.context("get a response in time")?
    }
}

/// The queues that a message can reach, also through other exchanges. Every binding of an exchange that does
/// not route by key is followed.
async fn routed_queues(
    api: &Management,
    vhost: &str,
    exchange: &str,
    routing_key: &str,
) -> anyhow::Result<BTreeSet<String>> {
    if exchange.is_empty() {
        return Ok([routing_key.to_owned()].into());
    }
    let (mut pending, mut seen, mut queues) = (vec![exchange.to_owned()], BTreeSet::new(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        if !seen.insert(name.clone()) {
            continue;
        }
        let Some(exchange) = api.get::<Value>(&["exchanges", vhost, &name]).await? else { continue };
        let mut bindings: Vec<Binding> =
            api.get(&["exchanges", vhost, &name, "bindings", "source"]).await?.unwrap_or_default();
        bindings.retain(|binding| match exchange["type"].as_str() {
            Some("direct") => binding.routing_key == routing_key,
            Some("topic") => matches_topic(&binding.routing_key, routing_key),
            _ => true,
        });
        if bindings.is_empty() {
            pending.extend(alternate_exchange(api, vhost, &exchange).await?);
        }
        for Binding { destination, destination_type, .. } in bindings {
            if destination_type == "queue" {
                queues.insert(destination);
            } else {
                pending.push(destination);
            }
        }
    }
    Ok(queues)
}

async fn alternate_exchange(
    api: &Management,
    vhost: &str,
    exchange: &Value,
) -> anyhow::Result<Option<String>> {
    const KEY: &str = "alternate-exchange";
    if let Some(name) = exchange["arguments"][KEY].as_str() {
        return Ok(Some(name.to_owned()));
    }
    let Some(policy) = exchange["policy"].as_str() else { return Ok(None) };
    let policy = api.get::<Value>(&["policies", vhost, policy]).await?.unwrap_or_default();
    Ok(policy["definition"][KEY].as_str().map(str::to_owned))
}

/// Whether a binding of a topic exchange matches a key. `*` stands for one word and `#` for any number.
fn matches_topic(pattern: &str, key: &str) -> bool {
    let words: Vec<_> = key.split('.').filter(|_| !key.is_empty()).collect();
    // The numbers of words that the pattern so far can have consumed.
    let mut consumed = BTreeSet::from([0]);
    for part in pattern.split('.').filter(|_| !pattern.is_empty()) {
        let Some(&least) = consumed.first() else { return false };
        let fits = |at: &usize| words.get(*at).is_some_and(|word| part == "*" || part == *word);
        consumed = if part == "#" {
            (least..=words.len()).collect()
        } else {
            consumed.into_iter().filter(fits).map(|at| at + 1).collect()
        };
    }
    consumed.contains(&words.len())
}

fn suspicion(queue: &Value) -> Suspicion {
    let values =
        |key: &str| [&queue["arguments"][format!("x-{key}")], &queue["effective_policy_definition"][key]];
    let nodes = |key: &str| queue[key].as_array().map(Vec::len);
    let lacks_majority = nodes("online").zip(nodes("members")).is_some_and(|(online, all)| online * 2 <= all);
    let is_down = matches!(queue["state"].as_str(), Some("down" | "crashed" | "stopped" | "minority"));
    let rejects = values("overflow").into_iter().filter_map(Value::as_str).any(|it| it.starts_with("reject"));
    // The statistics are a few seconds old, so a queue that is nearly full counts as full.
    let reaches = |limit: &str, used: &str| {
        let limit = values(limit).into_iter().filter_map(Value::as_u64).min();
        limit.zip(queue[used].as_u64()).is_some_and(|(limit, used)| used >= limit - limit / 10)
    };
    let is_full = reaches("max-length", "messages") || reaches("max-length-bytes", "message_bytes");
    if lacks_majority || is_down || (rejects && is_full) {
        Suspicion::FullOrDown
    } else if rejects {
        Suspicion::RejectsWhenFull
    } else {
        Suspicion::Bound
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn topic_patterns_match_by_word() {
        for (pattern, key, expected) in [
            ("order.*", "order.placed", true),
            ("order.*", "order", false),
            ("order.*", "order.a.b", false),
            ("order.#", "order", true),
            ("#.paid.#", "a.b.paid", true),
            ("#.*.x", "x", false),
            ("#", "", true),
            ("*", "", false),
            ("order", "orders", false),
        ] {
            assert_eq!(matches_topic(pattern, key), expected, "{pattern} {key}");
        }
    }

    #[test]
    fn a_full_or_unavailable_queue_is_suspected_first() {
        let limited = json!({"x-max-length": 100, "x-overflow": "reject-publish"});
        let policy = json!({"max-length-bytes": 1000, "overflow": "reject-publish-dlx"});
        for (queue, expected) in [
            (json!({"arguments": limited, "messages": 100}), Suspicion::FullOrDown),
            (json!({"arguments": limited, "messages": 3}), Suspicion::RejectsWhenFull),
            (json!({"effective_policy_definition": policy, "message_bytes": 950}), Suspicion::FullOrDown),
            (json!({"members": ["a", "b", "c"], "online": ["a"]}), Suspicion::FullOrDown),
            (json!({"arguments": {"x-max-length": 1}, "messages": 1}), Suspicion::Bound),
            (json!({"effective_policy_definition": []}), Suspicion::Bound),
        ] {
            assert_eq!(suspicion(&queue), expected, "{queue}");
        }
    }
}
