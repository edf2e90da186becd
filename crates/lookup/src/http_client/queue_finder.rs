//! Asks RabbitMQ's management API which queues a route leads to, and which makes it fail. AMQP itself does not say.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use postrider_config::{Config, build};
use postrider_rabbitmq::Endpoint;
use postrider_relay::matches_topic;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::management::Management;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Each inspected queue takes one request.
const INSPECTED_MAX: usize = 100;
const NAMED_MAX: usize = 5;

/// The management API and the broker login.
#[derive(Clone)]
pub struct QueueFinder {
    api: Management,
    endpoint: Endpoint,
}

#[derive(Deserialize)]
struct Binding {
    destination: String,
    destination_type: String,
    routing_key: String,
    #[serde(default)]
    arguments: Value,
}

type Headers = serde_json::Map<String, Value>;

/// A queue that a route leads to. The broker refreshes its numbers every few seconds.
#[derive(Serialize)]
pub struct BoundQueue {
    /// The name of the queue.
    pub name: String,
    /// False if the exchange may choose another queue, as a consistent-hash exchange does.
    certain: bool,
    /// Its messages, including those that a consumer has not acknowledged yet.
    pub messages: Option<u64>,
    consumers: Option<u64>,
    /// It is at or near a length limit, and rejects messages there.
    pub full: bool,
    /// Whether the queue is unavailable.
    pub down: bool,
    #[serde(skip)]
    suspicion: Suspicion,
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
    pub fn new(config: &Config) -> Option<Self> {
        let api = Management::parse(config.rabbitmq.management_url.as_ref()?.expose()).ok()?;
        Some(Self { api, endpoint: build::publisher(config).ok()?.endpoints.into_iter().next()? })
    }

    /// Returns those of the route's queues that are the most likely to reject its messages. Without a routing key, it
    /// considers all queues of the exchange.
    pub async fn find(&self, exchange: &str, routing_key: Option<&str>) -> anyhow::Result<Vec<String>> {
        let mut queues = self.search(exchange, routing_key, None, &mut Answers::new()).await?;
        queues.retain(|queue| routing_key.is_some() || queue.suspicion > Suspicion::Bound);
        let highest = queues.iter().map(|queue| queue.suspicion).max();
        queues.retain(|queue| Some(queue.suspicion) == highest);
        Ok(queues.into_iter().map(|queue| queue.name).take(NAMED_MAX).collect())
    }

    /// Returns the queues whose bindings match a message.
    pub async fn bound(
        &self,
        exchange: &str,
        routing_key: &str,
        headers: Option<&Headers>,
        answers: &mut Answers,
    ) -> anyhow::Result<Vec<BoundQueue>> {
        self.search(exchange, Some(routing_key), headers, answers).await
    }

    async fn search(
        &self,
        exchange: &str,
        routing_key: Option<&str>,
        headers: Option<&Headers>,
        answers: &mut Answers,
    ) -> anyhow::Result<Vec<BoundQueue>> {
        let password = self.endpoint.password().map_err(|error| anyhow!("read the password {error}"))?;
        let api = self.api.clone().or_login(self.endpoint.login(), &password);
        let mut topology = Topology { api, vhost: self.endpoint.vhost(), answers };
        let search = async {
            let mut queues = Vec::new();
            for (name, certain) in topology.routed_queues(exchange, routing_key, headers).await? {
                let queue = if queues.len() < INSPECTED_MAX {
                    topology.get("queues", &[&name]).await?
                } else {
                    Some(Value::Null)
                };
                let Some(queue) = queue else { continue };
                let (suspicion, down) = (suspicion(&queue), is_down(&queue));
                let (messages, consumers) = (queue["messages"].as_u64(), queue["consumers"].as_u64());
                let full = suspicion == Suspicion::FullOrDown && !down;
                queues.push(BoundQueue { name, certain, messages, consumers, full, down, suspicion });
            }
            // A wrong path or virtual host also gives 404, which must not look like a missing binding.
            if queues.is_empty() && topology.get("exchanges", &[]).await?.is_none() {
                bail!("find the virtual host {:?} at {}", topology.vhost, topology.api);
            }
            Ok(queues)
        };
        Box::pin(tokio::time::timeout(TIMEOUT, search)).await.context("get a response in time")?
    }
}

/// The API's answers by path, so that a command asks for each only once.
pub type Answers = BTreeMap<Vec<String>, Option<Value>>;

/// The objects of one virtual host.
struct Topology<'a> {
    api: Management,
    vhost: &'a str,
    answers: &'a mut Answers,
}

impl Topology<'_> {
    async fn get(&mut self, kind: &str, rest: &[&str]) -> anyhow::Result<Option<Value>> {
        let parts = [&[kind, self.vhost], rest].concat();
        Ok(match self.answers.entry(parts.iter().copied().map(str::to_owned).collect()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(self.api.get(&parts).await?).clone(),
        })
    }

    /// The queues that a message can reach, also through other exchanges, and whether it certainly does. Every binding
    /// is followed if the exchange has an unknown type, or routes by a key or by headers that are not given.
    async fn routed_queues(
        &mut self,
        exchange: &str,
        routing_key: Option<&str>,
        headers: Option<&Headers>,
    ) -> anyhow::Result<BTreeMap<String, bool>> {
        if exchange.is_empty() {
            return Ok(routing_key.map(|queue| (queue.to_owned(), true)).into_iter().collect());
        }
        let (mut pending, mut seen, mut queues) =
            (vec![(exchange.to_owned(), true)], BTreeSet::new(), BTreeMap::new());
        while let Some((name, is_reached)) = pending.pop() {
            if !seen.insert((name.clone(), is_reached)) {
                continue;
            }
            let Some(exchange) = self.get("exchanges", &[&name]).await? else { continue };
            let bindings = self.get("exchanges", &[&name, "bindings", "source"]).await?;
            let bindings: Vec<Binding> =
                bindings.map(serde_json::from_value).transpose()?.unwrap_or_default();
            let matches = |binding: &Binding| match exchange["type"].as_str() {
                Some("direct") => routing_key.map(|key| binding.routing_key == key),
                Some("topic") => routing_key.map(|key| matches_topic(&binding.routing_key, key)),
                Some("fanout") => Some(true),
                Some("headers") => headers.map(|headers| matches_headers(&binding.arguments, headers)),
                _ => None,
            };
            let followed: Vec<_> =
                bindings.iter().filter(|binding| matches(binding) != Some(false)).collect();
            if followed.is_empty() {
                pending.extend(self.alternate_exchange(&exchange).await?.map(|name| (name, is_reached)));
            }
            for binding in followed {
                let (destination, is_certain) =
                    (binding.destination.clone(), is_reached && matches(binding).is_some());
                if binding.destination_type == "queue" {
                    *queues.entry(destination).or_default() |= is_certain;
                } else {
                    pending.push((destination, is_certain));
                }
            }
        }
        Ok(queues)
    }

    async fn alternate_exchange(&mut self, exchange: &Value) -> anyhow::Result<Option<String>> {
        const KEY: &str = "alternate-exchange";
        if let Some(name) = exchange["arguments"][KEY].as_str() {
            return Ok(Some(name.to_owned()));
        }
        let Some(policy) = exchange["policy"].as_str() else { return Ok(None) };
        let policy = self.get("policies", &[policy]).await?.unwrap_or_default();
        Ok(policy["definition"][KEY].as_str().map(str::to_owned))
    }
}

/// Whether a binding of a headers exchange matches. Arguments that start with `x-` count only if `x-match` says so.
fn matches_headers(arguments: &Value, headers: &Headers) -> bool {
    let mode = arguments["x-match"].as_str().unwrap_or("all");
    let counts = |name: &str| name != "x-match" && (mode.ends_with("-with-x") || !name.starts_with("x-"));
    let arguments = arguments.as_object().into_iter().flatten().filter(|(name, _)| counts(name));
    let mut results = arguments.map(|(name, value)| headers.get(name) == Some(value));
    if mode.starts_with("any") { results.any(|matches| matches) } else { results.all(|matches| matches) }
}

fn is_down(queue: &Value) -> bool {
    let nodes = |key: &str| queue[key].as_array().map(Vec::len);
    let lacks_majority = nodes("online").zip(nodes("members")).is_some_and(|(online, all)| online * 2 <= all);
    lacks_majority || matches!(queue["state"].as_str(), Some("down" | "crashed" | "stopped" | "minority"))
}

fn suspicion(queue: &Value) -> Suspicion {
    let values =
        |key: &str| [&queue["arguments"][format!("x-{key}")], &queue["effective_policy_definition"][key]];
    let rejects = values("overflow").into_iter().filter_map(Value::as_str).any(|it| it.starts_with("reject"));
    // The statistics are a few seconds old, so a queue that is nearly full counts as full.
    let reaches = |limit: &str, used: &str| {
        let limit = values(limit).into_iter().filter_map(Value::as_u64).min();
        limit.zip(queue[used].as_u64()).is_some_and(|(limit, used)| used >= limit - limit / 10)
    };
    let is_full = reaches("max-length", "messages") || reaches("max-length-bytes", "message_bytes");
    if is_down(queue) || (rejects && is_full) {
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
    fn header_bindings_match_all_or_any() {
        let headers = json!({"a": 1, "b": "x"});
        for (arguments, expected) in [
            (json!({"a": 1, "b": "x", "x-other": 2}), true),
            (json!({"a": 1, "b": "y"}), false),
            (json!({"x-match": "any", "a": 2, "b": "x"}), true),
            (json!({"x-match": "any"}), false),
            (json!({"x-match": "all-with-x", "a": 1, "x-other": 2}), false),
            (json!([]), true),
        ] {
            assert_eq!(
                matches_headers(&arguments, headers.as_object().expect("an object")),
                expected,
                "{arguments}"
            );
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
