//! Where the members of quorum queues are (RabbitMQ manual, "Quorum Queues").

use std::collections::BTreeSet;

use super::{Finding, Level, Queue};
use crate::commands::doctor::list::Code;
use crate::http::metrics::Side;

/// Fewer queues than this may have one leader by chance.
const QUEUES_MIN: usize = 3;

/// Those that miss members, and a node that leads them all.
pub(super) fn judge<'a>(queues: impl Iterator<Item = &'a Queue> + Clone) -> Vec<Finding> {
    let mut findings: Vec<Finding> = queues.clone().filter_map(offline).collect();
    let spread: Vec<&Queue> = queues.filter(|queue| queue.members.len() > 1).collect();
    let leaders: BTreeSet<&str> = spread.iter().filter_map(|queue| queue.leader.as_deref()).collect();
    if let (true, Some(leader), 1) = (spread.len() >= QUEUES_MIN, leaders.first(), leaders.len()) {
        let what = format!("{leader} leads all {} quorum queues behind the exchange", spread.len());
        let why = "it does the work of all nodes, and its end is felt by all queues";
        let finding = Finding::new(Code::QueueLeaders, Side::Broker, Level::Note, what, why);
        findings.push(finding.cure("rabbitmq-queues rebalance quorum"));
    }
    findings
}

fn offline(queue: &Queue) -> Option<Finding> {
    let Queue { name, members, online, .. } = queue;
    let missing: Vec<&str> =
        members.iter().filter(|node| !online.contains(node)).map(String::as_str).collect();
    (!missing.is_empty()).then(|| {
        let what = format!("the quorum queue {name:?} misses members: {}", missing.join(", "));
        let why = if online.len() * 2 > members.len() {
            "it works as long as more than half of them are there; start them"
        } else {
            "without a majority it confirms nothing, and its events wait; start them"
        };
        let finding = Finding::new(Code::QueueMembers, Side::Broker, Level::Warning, what, why);
        // For one whose process runs; that of another is the machine's to start.
        missing
            .iter()
            .fold(finding, |finding, node| finding.cure(format!("rabbitmqctl --node {node} start_app")))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(queues: &[(&str, &[&str])], expected: &[Code]) {
        let queue = |(leader, online): &(&str, &[&str])| -> Queue {
            let members = ["a", "b", "c"];
            serde_json::from_value(
                json!({ "name": "q", "leader": leader, "members": members, "online": online }),
            )
            .expect("a queue")
        };
        let queues: Vec<Queue> = queues.iter().map(queue).collect();
        let found = judge(queues.iter());
        assert_eq!(
            found.iter().filter_map(|finding| finding.code).collect::<Vec<_>>(),
            expected,
            "{found:?}"
        );
    }

    #[test]
    fn members_and_leaders_are_counted() {
        let all = &["a", "b", "c"][..];
        check(&[("a", all), ("b", all), ("a", all)], &[]);
        check(&[("a", all), ("a", all)], &[]);
        check(&[("a", all), ("a", all), ("a", all)], &[Code::QueueLeaders]);
        check(&[("a", &["a"])], &[Code::QueueMembers]);
    }
}
