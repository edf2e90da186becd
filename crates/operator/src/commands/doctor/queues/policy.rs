//! RabbitMQ policies and the `rabbitmqctl` commands that change them.

use serde::Deserialize;
use serde_json::{Map, Value};

use crate::commands::doctor::definitions::command;

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) pattern: String,
    #[serde(rename = "apply-to")]
    pub(super) apply_to: String,
    pub(super) priority: i64,
    pub(super) definition: Map<String, Value>,
}

impl Policy {
    /// Creates a policy that matches only `queue` and overrides its current policy with the same definition.
    ///
    /// The current policy is left alone because it may also match other queues, of other types.
    pub(super) fn for_queue(kind: &str, queue: &str, current: Option<&Policy>) -> Self {
        let name = format!("{kind}-{queue}");
        let (priority, definition) = match current {
            Some(current) if current.name == name => (current.priority, current.definition.clone()),
            Some(current) => (current.priority + 1, current.definition.clone()),
            None => (0, Map::new()),
        };
        let pattern = format!("^{}$", escape_regex(queue));
        Self { name, pattern, apply_to: "queues".to_owned(), priority, definition }
    }

    /// Returns the command that replaces the policy's definition, or clears the policy if that is empty.
    pub(super) fn set_command(&self, vhost: &str, definition: Map<String, Value>) -> String {
        if definition.is_empty() {
            return command("rabbitmqctl clear_policy")
                .option("--vhost", vhost)
                .argument(&self.name)
                .to_string();
        }
        command("rabbitmqctl set_policy")
            .option("--vhost", vhost)
            .number("--priority", self.priority)
            .option("--apply-to", &self.apply_to)
            .argument(&self.name)
            .argument(&self.pattern)
            .argument(&Value::Object(definition).to_string())
            .to_string()
    }
}

/// Escapes `text` for use in a regular expression.
fn escape_regex(text: &str) -> String {
    text.chars().fold(String::new(), |pattern, character| {
        let escape = if character.is_ascii_punctuation() && !"_-".contains(character) { "\\" } else { "" };
        pattern + escape + character.encode_utf8(&mut [0; 4])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_policy_pattern_is_escaped() {
        assert_eq!(Policy::for_queue("p", "a.b-c_d", None).pattern, "^a\\.b-c_d$");
    }
}
