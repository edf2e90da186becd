//! Prints events as a table, with the queues that their routes lead to now.

use std::collections::BTreeMap;

use postrider_config::Config;
use postrider_lookup::http_client::queue_finder::QueueFinder;
use postrider_lookup::states::Event;
use postrider_terminal::notice;
use postrider_terminal::table::{Table, escape, escape_or_dash, or_dash};

const HEADER: [&str; 8] = ["time", "id", "aggregate", "type", "state", "routing key", "queues", "consumers"];

pub(crate) fn table(events: &[Event]) -> String {
    let columns = HEADER.len() - usize::from(events.iter().all(|event| event.consumers.is_empty()));
    let rows: Vec<_> = events.iter().map(|event| cells(event)[..columns].to_vec()).collect();
    Table::new(&HEADER[..columns]).render(&rows)
}

pub(crate) fn state_name(event: &Event) -> String {
    format!("{:?}{}", event.state, if event.replay { " (replay)" } else { "" }).to_lowercase()
}

fn cells(event: &Event) -> Vec<String> {
    let keys: Vec<_> = event.routes.iter().map(|route| &*route.routing_key).collect();
    let queues = event
        .queues
        .as_ref()
        .map(|queues| if queues.is_empty() { "(none)".to_owned() } else { queues.join(", ") });
    let consumers: Vec<_> =
        event.consumers.iter().map(|at| format!("{} {}", at.name, at.state_name())).collect();
    vec![
        or_dash(event.time.as_ref().and_then(|time| Some(time.get(..19)?.to_owned() + "Z"))),
        escape_or_dash(event.message_id.as_deref()),
        escape_or_dash(event.aggregate().as_deref()),
        escape_or_dash(event.event_type.as_deref()),
        state_name(event),
        if keys.is_empty() { "-".to_owned() } else { escape(&keys.join(", ")) },
        escape_or_dash(queues.as_deref()),
        if consumers.is_empty() { "-".to_owned() } else { escape(&consumers.join(", ")) },
    ]
}

/// Fills in the queues. If that is not possible, it says why and leaves them unknown.
pub(crate) async fn look_up(config: &Config, events: &mut [Event]) {
    if events.iter().all(|event| event.routes.is_empty()) {
        return;
    }
    let Some(finder) = QueueFinder::new(config) else {
        return notice(
            "set rabbitmq.management_url to see which queues receive these events, and whether they are full",
        );
    };
    let mut answers = BTreeMap::new();
    for event in events {
        for route in &mut event.routes {
            match finder
                .bound(&route.exchange, &route.routing_key, route.headers.as_ref(), &mut answers)
                .await
            {
                Ok(queues) => route.queues = Some(queues),
                Err(error) => return notice(&format!("the queues are unknown: failed to {error:#}")),
            }
        }
        let queues = event.routes.iter().flat_map(|route| route.queues.iter().flatten());
        event.queues = (!event.routes.is_empty()).then(|| queues.map(|queue| queue.name.clone()).collect());
    }
}
