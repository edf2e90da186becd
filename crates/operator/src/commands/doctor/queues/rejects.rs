//! Checks delivery limits and dead-letter exchanges (RabbitMQ manual, "Poison Message Handling").

use serde_json::{Map, Value, json};

use super::Queue;
use super::policy::Policy;
use super::settings::DEFAULT_DELIVERY_LIMIT;
use crate::commands::doctor::definitions::{self, DEAD_LETTERS};
use crate::commands::doctor::finding::{Finding, Level};
use crate::commands::doctor::list::Code;

/// Returns one finding per problem, listing all affected queues.
///
/// Each queue is paired with its user policy. `version` is the broker's major version.
pub(super) fn check(queues: &[(Queue, Option<Policy>)], vhost: &str, version: u32) -> Vec<Finding> {
    let limited = |queue: &Queue| queue.delivery_limit(version).is_some();
    let dead_letters = |queue: &Queue| queue.setting("dead-letter-exchange").is_some();
    let opted_out = |queue: &Queue| queue.setting("delivery-limit").is_some();
    let (mut dropping, mut unprotected) = (Vec::new(), Vec::new());
    for entry in queues {
        let queue = &entry.0;
        if !dead_letters(queue) && limited(queue) {
            dropping.push(entry);
        } else if !dead_letters(queue) || (queue.is_quorum() && !limited(queue) && !opted_out(queue)) {
            unprotected.push(entry);
        }
    }
    let mut findings = Vec::new();
    if !dropping.is_empty() {
        let what = format!("delivery limit without a dead-letter exchange: {}", names(&dropping));
        let why = "the broker drops a message that reaches the limit without being acknowledged";
        let finding = Finding::broker(Code::DeliveryLimit, Level::Warning, what, why);
        findings.push(finding.fixes(fixes(&dropping, vhost, version)));
    }
    if !unprotected.is_empty() {
        let what = format!("no dead-letter exchange, or no delivery limit: {}", names(&unprotected));
        let why = "a message that a consumer rejects is either dropped or redelivered indefinitely";
        let finding = Finding::broker(Code::NoDeadLetters, Level::Note, what, why);
        findings.push(finding.fixes(fixes(&unprotected, vhost, version)));
    }
    findings
}

fn names(queues: &[&(Queue, Option<Policy>)]) -> String {
    queues.iter().map(|(queue, _)| queue.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Returns the commands that create a dead-letter queue and route rejected messages to it.
fn fixes(queues: &[&(Queue, Option<Policy>)], vhost: &str, version: u32) -> Vec<String> {
    let create = definitions::import(&definitions::dead_letter_queue(vhost, DEAD_LETTERS, "#"));
    let policies = queues.iter().map(|(queue, policy)| {
        let policy = Policy::for_queue(DEAD_LETTERS, &queue.name, policy.as_ref());
        let mut definition: Map<String, Value> = policy.definition.clone();
        definition.entry("dead-letter-exchange").or_insert_with(|| json!(DEAD_LETTERS));
        // A policy with a delivery limit would not apply to a classic queue.
        if queue.is_quorum() && queue.delivery_limit(version).is_none() {
            definition.entry("delivery-limit").or_insert_with(|| json!(DEFAULT_DELIVERY_LIMIT));
        }
        policy.set_command(vhost, definition)
    });
    std::iter::once(create).chain(policies).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_codes(version: u32, queue: &Value, expected: &[Code]) {
        let queue: Queue = serde_json::from_value(queue.clone()).expect("a queue");
        let found = check(&[(queue, None)], "/", version);
        assert_eq!(
            found.iter().filter_map(|finding| finding.code).collect::<Vec<_>>(),
            expected,
            "{found:?}"
        );
    }

    #[test]
    fn delivery_limit_without_dead_lettering_is_reported() {
        let of =
            |policy: Value| json!({ "name": "q", "type": "quorum", "effective_policy_definition": policy });
        assert_codes(3, &of(json!({})), &[Code::NoDeadLetters]);
        assert_codes(4, &of(json!({})), &[Code::DeliveryLimit]);
        assert_codes(4, &of(json!({ "delivery-limit": -1 })), &[Code::NoDeadLetters]);
        assert_codes(3, &of(json!({ "delivery-limit": 3 })), &[Code::DeliveryLimit]);
        assert_codes(3, &of(json!({ "dead-letter-exchange": "d" })), &[Code::NoDeadLetters]);
        assert_codes(4, &of(json!({ "dead-letter-exchange": "d" })), &[]);
        assert_codes(4, &json!({ "name": "q", "type": "classic" }), &[Code::NoDeadLetters]);
        assert_codes(
            4,
            &json!({ "name": "q", "type": "classic", "arguments": { "x-dead-letter-exchange": "d" } }),
            &[],
        );
    }
}
