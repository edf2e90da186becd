//! Checks that a restart of the broker leaves each aggregate in its partition.
//!
//! Khepri stores the ring of a consistent-hash exchange. Mnesia rebuilds it at each start, in no fixed order.

use postrider_lookup::http_client::management::{Management, Unauthorized};
use serde::Deserialize;

use crate::commands::doctor::finding::{Finding, Level};
use crate::commands::doctor::list::Code;

#[derive(Deserialize)]
struct Exchange {
    name: String,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Deserialize)]
struct FeatureFlag {
    name: String,
    state: String,
}

/// Reports the consistent-hash exchanges among `reached`, unless the broker is known to use Khepri.
pub(super) async fn check(
    api: &Management,
    vhost: &str,
    reached: &[String],
    major_version: u32,
) -> anyhow::Result<Option<Finding>> {
    let exchanges: Vec<Exchange> = api.get(&["exchanges", vhost]).await?.unwrap_or_default();
    let names: Vec<_> = exchanges
        .iter()
        .filter(|exchange| exchange.kind == "x-consistent-hash" && reached.contains(&exchange.name))
        .map(|exchange| format!("{:?}", exchange.name))
        .collect();
    if names.is_empty() {
        return Ok(None);
    }
    Ok(finding(&names.join(", "), uses_khepri(api).await?, major_version))
}

/// Returns `None` if the user may not read the feature flags.
async fn uses_khepri(api: &Management) -> anyhow::Result<Option<bool>> {
    let flags: Option<Vec<FeatureFlag>> = match api.get(&["feature-flags"]).await {
        Err(error) if error.is::<Unauthorized>() => None,
        flags => flags?,
    };
    Ok(flags.map(|flags| flags.iter().any(|flag| flag.name == "khepri_db" && flag.state == "enabled")))
}

fn finding(exchanges: &str, uses_khepri: Option<bool>, major_version: u32) -> Option<Finding> {
    let warning = |remedy: &str| {
        let what = format!("a restart of RabbitMQ can move aggregates between the partitions of {exchanges}");
        let why = format!(
            "without Khepri, new events can then overtake queued ones, unless the consumers check sequence \
             numbers; {remedy}"
        );
        Finding::broker(Code::PartitionsMove, Level::Warning, what, why)
    };
    match (uses_khepri, major_version) {
        (Some(true), _) => None,
        (_, ..4) => Some(warning("Khepri is supported from RabbitMQ 4.0")),
        (Some(false), _) => Some(
            warning("enabling Khepri cannot be undone, and a cluster can lose messages meanwhile, so stop the relays first")
                .fix("rabbitmqctl enable_feature_flag --opt-in khepri_db"),
        ),
        (None, _) => {
            let what = format!("whether the partitions of {exchanges} keep their aggregates was not checked");
            let why = "order across a restart of RabbitMQ needs Khepri or sequence numbers, and this user may not \
                       read the feature flags; check that khepri_db is enabled";
            Some(
                Finding::broker(Code::PartitionsMove, Level::Note, what, why)
                    .fix("rabbitmqctl list_feature_flags"),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_broker_without_khepri_gets_a_warning() {
        for (uses_khepri, version, expected) in [
            (Some(true), 4, None),
            (Some(false), 4, Some(Level::Warning)),
            (None, 4, Some(Level::Note)),
            (None, 3, Some(Level::Warning)),
        ] {
            let level = finding("billing.partitions", uses_khepri, version).map(|finding| finding.level);
            assert_eq!(level, expected, "{uses_khepri:?} on RabbitMQ {version}");
        }
    }
}
