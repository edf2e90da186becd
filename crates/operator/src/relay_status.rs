//! Reads the running relay's status.

use postrider_config::{Config, Http};
use postrider_lookup::http_client::queue_finder::QueueFinder;
use postrider_lookup::routes::{binding_step, exchange_step};
use postrider_lookup::running_relay::{self, relay_address};
use postrider_service::health::Failing;
use postrider_service::http::status;

/// What an operator can do about a route that keeps failing, if the reason tells.
pub(crate) fn cure(failure: &Failing) -> Option<String> {
    let (exchange, routing_key) = failure.route()?;
    if failure.is_unrouted() {
        return Some(binding_step(exchange, routing_key));
    }
    failure.blames_exchange().then(|| exchange_step(exchange))
}

/// Fetches the status of the relay at `http.listen` and checks that it reads the configured slot.
pub(crate) async fn local_relay_status(config: &Config) -> Result<status::Status, String> {
    let address = relay_address(config)?;
    let mut relay = fetch_status(&config.http, &address).await?;
    if relay.slot != config.postgres.slot {
        let setting = if polls(&relay) { "name" } else { "slot" };
        return Err(format!("the relay on http://{address} has another {setting}: {}", relay.slot));
    }
    // This command may have the management API even if the relay does not.
    if let Some(paused) = relay.paused.as_mut().filter(|paused| paused.queues.is_empty())
        && let Some(exchange) = paused.exchange_of_queue()
        && let Some(finder) = QueueFinder::new(config)
    {
        paused.queues = finder.find(exchange, paused.routing_key.as_deref()).await.unwrap_or_default();
        paused.has_management = true;
    }
    Ok(relay)
}

pub(crate) fn polls(relay: &status::Status) -> bool {
    relay.source.as_deref() == Some("polling")
}

/// Fetches `/status` from the relay at `address`.
pub(crate) async fn fetch_status(http: &Http, address: &str) -> Result<status::Status, String> {
    let (code, body) = running_relay::fetch(http, address, "/status")
        .await
        .map_err(|error| format!("no relay answers on http://{address}: {error}"))?;
    if code == 401 {
        return Err(format!(
            "the relay on http://{address} requires a token: set http.token_file to the file that the \
             relay uses"
        ));
    }
    serde_json::from_str(&body).map_err(|_| {
        format!("http://{address}/status returned {code} with a body that is not a relay status")
    })
}
