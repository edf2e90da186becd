//! Tells the operator about messages that delayed retry hides.
//!
//! Since RabbitMQ 4.3, a quorum queue can hold back a message that a reader has returned. AMQP neither delivers nor
//! counts such a message, so only the management API reveals it.

use std::time::Duration;

use postrider_config::Config;
use postrider_lookup::http_client::management::Management;
use postrider_rabbitmq::{Endpoint, Settings, release_series};
use serde::Deserialize;
use tokio::time::timeout;

const FIRST_RELEASE: (u32, u32) = (4, 3);
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Statistics {
    /// Absent until the queue has statistics.
    delayed_retry: Option<String>,
    #[serde(default)]
    messages_delayed: u64,
}

/// Returns a notice unless the quorum queue is known to hide no messages.
pub(super) async fn notice(config: &Config, settings: &Settings, queue: &str) -> Option<String> {
    for endpoint in &settings.endpoints {
        let Ok(series) = Box::pin(release_series(endpoint, settings)).await else { continue };
        if series.is_none_or(|series| series < FIRST_RELEASE) {
            return None;
        }
        let statistics = timeout(TIMEOUT, statistics(config, endpoint, queue)).await;
        return describe(statistics.ok().flatten(), queue);
    }
    None
}

async fn statistics(config: &Config, endpoint: &Endpoint, queue: &str) -> Option<Statistics> {
    let api = Management::parse(config.rabbitmq.management_url.as_ref()?.expose()).ok()?;
    let api = api.or_login(endpoint.login(), &endpoint.password().ok()?);
    api.get(&["queues", endpoint.vhost(), queue]).await.ok()?
}

fn describe(statistics: Option<Statistics>, queue: &str) -> Option<String> {
    let Some(Statistics { delayed_retry: Some(setting), messages_delayed }) = statistics else {
        return Some(format!(
            "if the queue {queue:?} has delayed retry, delayed messages are not included; only the management API \
             (rabbitmq.management_url) can tell"
        ));
    };
    // The count can be a few seconds old, so the setting alone is reported too.
    (setting != "disabled" || messages_delayed > 0).then(|| {
        format!(
            "{messages_delayed} delayed messages of the queue {queue:?} are not included (delayed retry: {setting}); \
             they reappear when their delay ends"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_queue_without_delays_has_no_notice() {
        let of = |json: &str| describe(serde_json::from_str(json).expect("statistics"), "q");
        assert_eq!(of(r#"{"delayed_retry": "disabled"}"#), None);
        for (json, start) in [
            (r#"{"delayed_retry": "disabled", "messages_delayed": 2}"#, "2 delayed messages"),
            (r#"{"delayed_retry": "all (min: 5ms, max: 5ms)"}"#, "0 delayed messages"),
            ("{}", "if the queue"),
            ("null", "if the queue"),
        ] {
            assert!(of(json).is_some_and(|notice| notice.starts_with(start)), "{json}");
        }
    }
}
