//! Checks for delayed retry, a setting of quorum queues since RabbitMQ 4.3.

use serde_json::json;

use super::Queue;
use super::policy::Policy;
use crate::commands::doctor::definitions::command;
use crate::commands::doctor::finding::{Finding, Level};
use crate::commands::doctor::list::Code;

const KEY: &str = "delayed-retry-type";

/// Reports a queue that delays returned messages. If the fix sets a policy, that replaces `policy`.
pub(super) fn check(queue: &Queue, policy: &mut Option<Policy>, vhost: &str) -> Option<Finding> {
    let setting = queue.delayed_retry.as_deref().filter(|setting| *setting != "disabled")?;
    let what = format!("the queue {:?} has delayed retry: {setting}", queue.name);
    let why = "a message that returns to the queue, for example when a consumer disconnects, is held back while \
        later events of its aggregate are delivered";
    let finding = Finding::broker(Code::DelayedRetry, Level::Warning, what, why);
    // An operator policy overrides a policy, and a policy overrides an argument.
    if queue.policy_value(KEY) != policy.as_ref().and_then(|policy| policy.definition.get(KEY)) {
        return Some(finding.fix(command("rabbitmqctl list_operator_policies").option("--vhost", vhost)));
    }
    let fixed = policy.insert(Policy::for_queue("ordered", &queue.name, policy.as_ref()));
    fixed.definition.insert(KEY.to_owned(), json!("disabled"));
    Some(finding.fix(fixed.set_command(vhost, fixed.definition.clone())))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn fix(delayed_retry: &Value, effective: &Value, own: Option<&Value>) -> Option<String> {
        let queue =
            json!({"name": "q", "delayed_retry": delayed_retry, "effective_policy_definition": effective});
        let policy = own.map(
            |own| json!({"name": "p", "pattern": ".", "apply-to": "all", "priority": 1, "definition": own}),
        );
        let mut policy = policy.map(|policy| serde_json::from_value(policy).expect("a policy"));
        Some(check(&serde_json::from_value(queue).expect("a queue"), &mut policy, "/")?.cure.concat())
    }

    #[test]
    fn the_fix_depends_on_where_the_setting_comes_from() {
        let (on, none) = (json!("all (min: 5ms, max: 5ms)"), json!({}));
        let policy = json!({KEY: "all", "delayed-retry-min": 5});
        assert_eq!(fix(&Value::Null, &none, None), None);
        assert_eq!(fix(&json!("disabled"), &none, None), None);
        let argument = fix(&on, &none, None).expect("a fix");
        assert!(argument.ends_with(r#"'^q$' '{"delayed-retry-type":"disabled"}'"#), "{argument}");
        let shared = fix(&on, &policy, Some(&policy)).expect("a fix");
        assert!(
            shared.contains("--priority 2") && shared.contains(r#""delayed-retry-type":"disabled""#),
            "{shared}"
        );
        assert_eq!(fix(&on, &policy, None).expect("a fix"), "rabbitmqctl list_operator_policies --vhost '/'");
    }
}
