//! Finds the bindings that `queue declare` would refuse, because their exchange takes a wildcard literally.

use std::collections::BTreeMap;

use postrider_lookup::http_client::management::Management;

use super::{Binding, Exchange};
use crate::commands::doctor::finding::{Finding, Level};
use crate::commands::doctor::list::Code;
use crate::queues::why_nothing_matches;

/// `bindings` has each binding with the name of its source.
pub(super) async fn check(
    api: &Management,
    vhost: &str,
    bindings: &[(String, Binding)],
) -> anyhow::Result<Vec<Finding>> {
    let (mut findings, mut kinds) = (Vec::new(), BTreeMap::new());
    for (source, Binding { destination, destination_type, routing_key }) in bindings {
        if !routing_key.contains(['*', '#']) {
            continue;
        }
        if !kinds.contains_key(source) {
            let exchange = api.get::<Exchange>(&["exchanges", vhost, source]).await?;
            kinds.insert(source, exchange.map_or_default(|exchange| exchange.kind));
        }
        let Some(why) = why_nothing_matches(routing_key, source, &kinds[source]) else { continue };
        let what = format!(
            "the {destination_type} {destination:?} is bound to the exchange {source:?} with {routing_key:?}, which \
             matches only that very text"
        );
        let why = format!(
            "{why}. Bind it again with `postrider queue declare`, and remove this binding in RabbitMQ's management interface"
        );
        findings.push(Finding::broker(Code::DeadBinding, Level::Error, what, why));
    }
    Ok(findings)
}
