//! Derives the settings that RabbitMQ applies to a queue from its arguments and its effective policy.
//!
//! | setting | if both define it |
//! | --- | --- |
//! | length limits, TTL, expiry, delivery limit | the lower value |
//! | overflow | the policy on a quorum queue, the argument on a classic queue |
//! | dead-lettering | the argument |

use serde_json::Value;

use super::Queue;

/// The default delivery limit of quorum queues since RabbitMQ 4.0.
pub(super) const DEFAULT_DELIVERY_LIMIT: i64 = 20;

impl Queue {
    pub(super) fn is_quorum(&self) -> bool {
        self.kind == "quorum"
    }

    /// Returns the value in effect for a policy key such as `max-length`.
    pub(super) fn setting(&self, key: &str) -> Option<&Value> {
        if self.is_set_by_policy(key) { self.policy_value(key) } else { self.argument(key) }
    }

    /// Whether the value in effect comes from a policy.
    pub(super) fn is_set_by_policy(&self, key: &str) -> bool {
        match (self.policy_value(key), self.argument(key)) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(Value::Number(policy)), Some(Value::Number(argument))) => {
                policy.as_i64() <= argument.as_i64()
            }
            (Some(_), Some(_)) => key == "overflow" && self.is_quorum(),
        }
    }

    /// Whether a full queue refuses new messages instead of dropping old ones.
    pub(super) fn rejects_when_full(&self) -> bool {
        match self.setting("overflow").and_then(Value::as_str) {
            Some("reject-publish") => true,
            // A quorum queue accepts this value, but falls back to drop-head.
            Some("reject-publish-dlx") => !self.is_quorum(),
            _ => false,
        }
    }

    /// Returns the delivery limit on a broker of this major version. Only quorum queues have one.
    pub(super) fn delivery_limit(&self, version: u32) -> Option<i64> {
        let key = "delivery-limit";
        let values =
            [self.policy_value(key), self.argument(key)].into_iter().flatten().filter_map(Value::as_i64);
        match version {
            _ if !self.is_quorum() => None,
            // RabbitMQ 3 takes a negative limit literally.
            ..4 => values.min(),
            _ if self.setting(key).is_none() => Some(DEFAULT_DELIVERY_LIMIT),
            _ => values.filter(|limit| *limit >= 0).min(),
        }
    }

    fn argument(&self, key: &str) -> Option<&Value> {
        self.arguments.get(&format!("x-{key}"))
    }

    pub(super) fn policy_value(&self, key: &str) -> Option<&Value> {
        self.effective_policy_definition.as_ref()?.get(key)
    }
}
