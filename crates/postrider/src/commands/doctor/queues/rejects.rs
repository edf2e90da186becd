//! What becomes of a message that its consumer cannot handle (RabbitMQ manual, "Poison Message Handling").

use serde_json::{Map, Value, json};

use super::policy::{Policy, quoted};
use super::{Finding, Level, Queue};
use crate::commands::doctor::list::Code;
use crate::http::metrics::Side;

/// What the cure calls the exchange and the queue of rejected messages.
const DEAD_LETTERS: &str = "dead-letters";
/// The limit that RabbitMQ 4 has by default.
const LIMIT: i64 = 20;

/// The findings, one for all queues of a kind. Each queue comes with the policy that a person gave it; `version`: the
/// broker's major one.
pub(super) fn judge(queues: &[(Queue, Option<Policy>)], vhost: &str, version: u32) -> Vec<Finding> {
    let limited = |queue: &Queue| limit(queue, version).is_some();
    let dead_letters = |queue: &Queue| queue.setting("dead-letter-exchange").is_some();
    let (mut dropping, mut careless) = (Vec::new(), Vec::new());
    for asked in queues {
        let queue = &asked.0;
        if !dead_letters(queue) && limited(queue) {
            dropping.push(asked);
        } else if !dead_letters(queue) || (queue.is_quorum() && !limited(queue)) {
            careless.push(asked);
        }
    }
    let mut findings = Vec::new();
    if !dropping.is_empty() {
        let what = format!("no dead-letter exchange behind a delivery limit: {}", names(&dropping));
        let why = "a message that was delivered and not acknowledged as often as that is dropped, though it was confirmed";
        findings.push(finding(
            Code::DeliveryLimit,
            Level::Warning,
            what,
            why,
            cures(&dropping, vhost, version),
        ));
    }
    if !careless.is_empty() {
        let what = format!("no dead-letter exchange, or no delivery limit: {}", names(&careless));
        let why = "what a consumer rejects is gone, or what it cannot handle comes again for ever";
        findings.push(finding(Code::NoDeadLetters, Level::Note, what, why, cures(&careless, vhost, version)));
    }
    findings
}

/// After so many failed deliveries a message leaves the queue; classic ones have none.
fn limit(queue: &Queue, version: u32) -> Option<i64> {
    let default = (version >= 4).then_some(LIMIT);
    let limit = queue.setting("delivery-limit").and_then(Value::as_i64).or(default);
    limit.filter(|limit| queue.is_quorum() && *limit >= 0)
}

fn names(queues: &[&(Queue, Option<Policy>)]) -> String {
    queues.iter().map(|(queue, _)| queue.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// A queue for what is rejected, and the policies that lead there.
fn cures(queues: &[&(Queue, Option<Policy>)], vhost: &str, version: u32) -> Vec<String> {
    let declare = format!("rabbitmqadmin --vhost={} declare", quoted(vhost));
    let mut cures = vec![
        format!("{declare} exchange name={DEAD_LETTERS} type=fanout durable=true"),
        format!("{declare} queue name={DEAD_LETTERS} durable=true"),
        format!("{declare} binding source={DEAD_LETTERS} destination={DEAD_LETTERS}"),
    ];
    let own = queues.iter().map(|(queue, policy)| {
        let policy = Policy::of_queue(DEAD_LETTERS, &queue.name, policy.as_ref());
        let mut definition: Map<String, Value> = policy.definition.clone();
        definition.entry("dead-letter-exchange").or_insert_with(|| json!(DEAD_LETTERS));
        // A classic queue has no such limit, and takes no policy that has one.
        if queue.is_quorum() && limit(queue, version).is_none() {
            definition.entry("delivery-limit").or_insert_with(|| json!(LIMIT));
        }
        policy.changed_to(vhost, definition)
    });
    cures.extend(own);
    cures
}

fn finding(code: Code, level: Level, what: String, why: &str, cure: Vec<String>) -> Finding {
    Finding { cure, ..Finding::new(code, Side::Broker, level, what, why) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(version: u32, queue: &Value, expected: &[Code]) {
        let queue: Queue = serde_json::from_value(queue.clone()).expect("a queue");
        let found = judge(&[(queue, None)], "/", version);
        assert_eq!(
            found.iter().filter_map(|finding| finding.code).collect::<Vec<_>>(),
            expected,
            "{found:?}"
        );
    }

    #[test]
    fn a_limit_without_dead_letters_drops() {
        let of =
            |policy: Value| json!({ "name": "q", "type": "quorum", "effective_policy_definition": policy });
        check(3, &of(json!({})), &[Code::NoDeadLetters]);
        check(4, &of(json!({})), &[Code::DeliveryLimit]);
        check(4, &of(json!({ "delivery-limit": -1 })), &[Code::NoDeadLetters]);
        check(3, &of(json!({ "delivery-limit": 3 })), &[Code::DeliveryLimit]);
        check(3, &of(json!({ "dead-letter-exchange": "d" })), &[Code::NoDeadLetters]);
        check(4, &of(json!({ "dead-letter-exchange": "d" })), &[]);
        check(4, &json!({ "name": "q", "type": "classic" }), &[Code::NoDeadLetters]);
        check(
            4,
            &json!({ "name": "q", "type": "classic", "arguments": { "x-dead-letter-exchange": "d" } }),
            &[],
        );
    }
}
