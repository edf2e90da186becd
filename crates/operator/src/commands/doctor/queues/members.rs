//! Checks the availability and leader distribution of quorum queues.

use std::collections::BTreeSet;

use postrider_relay::ShellCommand;

use super::Queue;
use crate::commands::doctor::finding::{Finding, Level};
use crate::commands::doctor::list::Code;

/// With fewer queues than this, a shared leader is likely to be a coincidence.
const QUEUES_MIN: usize = 3;

/// Reports queues with offline members, and a node that leads every queue.
pub(super) fn check<'a>(queues: impl Iterator<Item = &'a Queue> + Clone) -> Vec<Finding> {
    let mut findings: Vec<Finding> = queues.clone().filter_map(offline).collect();
    let replicated: Vec<&Queue> = queues.filter(|queue| queue.members.len() > 1).collect();
    let leaders: BTreeSet<&str> = replicated.iter().filter_map(|queue| queue.leader.as_deref()).collect();
    if replicated.len() >= QUEUES_MIN
        && let [leader] = Vec::from_iter(leaders)[..]
    {
        let what = format!("{leader} leads all {} quorum queues behind the exchange", replicated.len());
        let why = "that node handles all the traffic, and its failure interrupts every queue";
        let finding = Finding::broker(Code::QueueLeaders, Level::Note, what, why);
        findings.push(finding.fix("rabbitmq-queues rebalance quorum"));
    }
    findings
}

fn offline(queue: &Queue) -> Option<Finding> {
    let Queue { name, members, online, .. } = queue;
    let missing: Vec<&str> =
        members.iter().filter(|node| !online.contains(node)).map(String::as_str).collect();
    (!missing.is_empty()).then(|| {
        let what = format!("the quorum queue {name:?} has offline members: {}", missing.join(", "));
        let why = if online.len() * 2 > members.len() {
            "it works only while a majority of its members is online; start the missing nodes"
        } else {
            "without a majority it confirms nothing, and its events wait; start the missing nodes"
        };
        let finding = Finding::broker(Code::QueueMembers, Level::Warning, what, why);
        // `start_app` helps only if the node's Erlang VM is still running.
        finding.fixes(missing.iter().map(|node| {
            ShellCommand::new("rabbitmqctl").option("--node", node).argument("start_app").to_string()
        }))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn assert_codes(queues: &[(&str, &[&str])], expected: &[Code]) {
        let queue = |(leader, online): &(&str, &[&str])| -> Queue {
            let members = ["a", "b", "c"];
            serde_json::from_value(
                json!({ "name": "q", "leader": leader, "members": members, "online": online }),
            )
            .expect("a queue")
        };
        let queues: Vec<Queue> = queues.iter().map(queue).collect();
        let found = check(queues.iter());
        assert_eq!(
            found.iter().filter_map(|finding| finding.code).collect::<Vec<_>>(),
            expected,
            "{found:?}"
        );
    }

    #[test]
    fn offline_members_and_a_single_leader_are_reported() {
        let all = &["a", "b", "c"][..];
        assert_codes(&[("a", all), ("b", all), ("a", all)], &[]);
        assert_codes(&[("a", all), ("a", all)], &[]);
        assert_codes(&[("a", all), ("a", all), ("a", all)], &[Code::QueueLeaders]);
        assert_codes(&[("a", &["a"])], &[Code::QueueMembers]);
    }
}
