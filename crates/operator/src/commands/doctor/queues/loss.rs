//! Detects queue settings that drop messages: length limits, message TTL and queue expiry.
//!
//! The broker confirms these messages first, so the relay cannot notice the loss.

use serde_json::json;

use super::Queue;
use super::policy::Policy;
use crate::commands::doctor::definitions::command;

/// How a queue loses messages.
#[derive(Debug, PartialEq)]
pub(super) struct Loss {
    /// The queue has no dead-letter exchange.
    permanent: bool,
    /// The queue drops its oldest messages when it is full.
    drops_head: bool,
    pub(super) what: String,
    pub(super) source: Source,
}

/// Where the setting is defined.
#[derive(Debug, PartialEq)]
pub(super) enum Source {
    Policy(Policy),
    OperatorPolicy(String),
    Argument(&'static str),
}

impl Loss {
    /// Finds the first setting that drops messages without dead-lettering them.
    pub(super) fn of(queue: &Queue, user_policy: Option<Policy>) -> Option<Self> {
        let has = |key: &str| queue.setting(key).is_some();
        let dead_letters = has("dead-letter-exchange");
        let drops = !queue.rejects_when_full();
        let limits = ["max-length", "max-length-bytes"].into_iter().filter(|_| drops);
        let lost = limits.chain(["message-ttl"]).filter(|_| !dead_letters);
        // The messages of an expired queue are not dead-lettered (RabbitMQ manual, "Time-to-Live and
        // Expiration").
        let key = lost.chain(["expires"]).find(|key| has(key))?;
        let value = queue.setting(key)?;
        let what = match key {
            "message-ttl" => format!("drops messages that are older than {value} ms"),
            "expires" => format!("is deleted when nobody has used it for {value} ms"),
            _ if queue.setting("overflow").is_some_and(|mode| mode == "reject-publish-dlx") => format!(
                "drops its oldest messages when it is full ({key} {value}; quorum queues treat overflow \
                 reject-publish-dlx as drop-head)"
            ),
            _ => format!("drops its oldest messages when it is full ({key} {value}, overflow drop-head)"),
        };
        let drops_head = drops && (has("max-length") || has("max-length-bytes"));
        // An explicit overflow mode is what has to change, wherever the length limit comes from.
        let key = if key.starts_with("max-length") && has("overflow") { "overflow" } else { key };
        let source = match (user_policy, &queue.operator_policy) {
            _ if !queue.is_set_by_policy(key) => Source::Argument(key),
            (Some(policy), _) if policy.definition.contains_key(key) => Source::Policy(policy),
            (_, Some(name)) => Source::OperatorPolicy(name.clone()),
            _ => Source::Argument(key),
        };
        Some(Self { permanent: !dead_letters, drops_head, what, source })
    }

    /// Returns the policy with all its lossy settings corrected, or `None` if the cause is not a user policy.
    pub(super) fn fixed_policy(&self) -> Option<Policy> {
        let Source::Policy(policy) = &self.source else { return None };
        let mut definition = policy.definition.clone();
        definition.remove("expires");
        if self.permanent {
            definition.remove("message-ttl");
            if self.drops_head {
                definition.insert("overflow".to_owned(), json!("reject-publish"));
            }
        }
        Some(Policy { definition, ..policy.clone() })
    }

    pub(super) fn fix(&self, vhost: &str, queue: &str) -> String {
        match &self.source {
            Source::Policy(policy) => {
                policy.set_command(vhost, self.fixed_policy().map_or_default(|policy| policy.definition))
            }
            Source::OperatorPolicy(name) => command("rabbitmqctl clear_operator_policy")
                .option("--vhost", vhost)
                .argument(name)
                .to_string(),
            Source::Argument("overflow") => format!(
                "stop the relay, delete the queue {queue:?} once it is empty, and declare and bind it again with \
                 x-overflow=reject-publish"
            ),
            Source::Argument(key) => {
                format!(
                    "stop the relay, delete the queue {queue:?} once it is empty, and declare and bind it again without x-{key}"
                )
            }
        }
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Policy(policy) => write!(f, "policy {:?}", policy.name),
            Self::OperatorPolicy(name) => write!(f, "operator policy {name:?}"),
            Self::Argument(key) => write!(f, "its argument x-{key}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// `expected` is the source of the setting and the suggested fix.
    fn check(queue: &Value, policy: Option<&Value>, expected: Option<(&str, &str)>) {
        let policy = policy.map(|definition| Policy {
            name: "p".to_owned(),
            pattern: "^q$".to_owned(),
            apply_to: "queues".to_owned(),
            priority: 7,
            definition: definition.as_object().expect("an object").clone(),
        });
        let found = Loss::of(&serde_json::from_value(queue.clone()).expect("a queue"), policy);
        let found = found.map(|loss| (loss.source.to_string(), loss.fix("/", "q")));
        let expected = expected.map(|(source, cure)| (source.to_owned(), cure.to_owned()));
        assert_eq!(found, expected, "{queue}");
    }

    #[test]
    fn lossy_settings_are_traced_to_their_source() {
        check(&json!({ "name": "q", "effective_policy_definition": [] }), None, None);
        let by_policy = |definition: Value, cure: Option<&str>| {
            let queue = json!({ "name": "q", "policy": "p", "effective_policy_definition": definition });
            check(&queue, Some(&definition), cure.map(|cure| ("policy \"p\"", cure)));
        };
        let set = "rabbitmqctl set_policy --vhost '/' --priority 7 --apply-to 'queues' 'p' '^q$'";
        let rejects = format!("{set} '{{\"max-length\":9,\"overflow\":\"reject-publish\"}}'");
        by_policy(json!({ "max-length": 9 }), Some(&rejects));
        by_policy(json!({ "max-length": 9, "overflow": "drop-head" }), Some(&rejects));
        by_policy(json!({ "max-length": 9, "overflow": "reject-publish" }), None);
        by_policy(json!({ "message-ttl": 9 }), Some("rabbitmqctl clear_policy --vhost '/' 'p'"));
        by_policy(json!({ "message-ttl": 9, "dead-letter-exchange": "late" }), None);
        let without_ttl = format!("{set} '{{\"max-length\":9,\"overflow\":\"reject-publish-dlx\"}}'");
        let both = json!({ "max-length": 9, "message-ttl": 9, "overflow": "reject-publish-dlx" });
        by_policy(both, Some(&without_ttl));
        let all_fixed = format!("{set} '{{\"max-length\":9,\"overflow\":\"reject-publish\"}}'");
        by_policy(json!({ "max-length": 9, "message-ttl": 9, "expires": 9 }), Some(&all_fixed));
        let operator = json!({ "name": "q", "policy": "p", "operator_policy": "o",
                               "effective_policy_definition": { "message-ttl": 9, "expires": 1 } });
        let cure = "rabbitmqctl clear_operator_policy --vhost '/' 'o'";
        check(&operator, Some(&json!({ "expires": 1 })), Some(("operator policy \"o\"", cure)));
        let argument = json!({ "name": "q", "arguments": { "x-max-length": 9 }, "operator_policy": "o" });
        let cure = "stop the relay, delete the queue \"q\" once it is empty, and declare and bind it again without x-max-length";
        check(&argument, None, Some(("its argument x-max-length", cure)));
    }
}
