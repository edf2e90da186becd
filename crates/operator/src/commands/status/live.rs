//! `postrider status --live`: a liveness probe for container images that have no curl.

use std::process::ExitCode;

use anyhow::anyhow;
use anyhow::ensure;
use postrider_config::Config;
use postrider_lookup::running_relay::{self, relay_address};

/// Exits with 0 while the relay's main loop is running, regardless of PostgreSQL and RabbitMQ.
pub(crate) async fn live(config: &Config) -> anyhow::Result<ExitCode> {
    let request_error = |error| anyhow!("ask the relay: {error}");
    let address = relay_address(config).map_err(request_error)?;
    let response = running_relay::fetch(&config.http, &address, "/livez").await;
    let (code, body) =
        response.map_err(|error| request_error(format!("no relay answers on http://{address}: {error}")))?;
    ensure!(code == 200, "find the relay alive: {}", body.trim());
    Ok(ExitCode::SUCCESS)
}
