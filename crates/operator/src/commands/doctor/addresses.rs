//! Finds the addresses of a host name that are down while another one works.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_config::{Config, build};
use postrider_service::metrics::Side;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::finding::{Finding, Level};
use super::list::Code;

/// Long enough for TCP to repeat a lost packet twice.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the hosts of both servers. Other checks report an invalid URL, and a host without any working address.
pub(super) async fn check(config: &Config) -> Vec<Finding> {
    let (postgres, broker) = (build::server(config), build::publisher(config));
    let mut checks = Vec::new();
    if let Ok(server) = &postgres {
        checks.extend(
            server.host_names().map(|host| check_host(Side::Postgres, Code::PostgresUnreachable, host)),
        );
    }
    for endpoint in broker.iter().flat_map(|settings| &settings.endpoints) {
        checks.push(check_host(Side::Broker, Code::BrokerUnreachable, endpoint.host_name()));
    }
    join_all(checks).await.into_iter().flatten().collect()
}

async fn check_host(side: Side, code: Code, (name, port): (&str, u16)) -> Vec<Finding> {
    let Ok(Ok(addresses)) = timeout(TIMEOUT, lookup_host((name, port))).await else { return Vec::new() };
    let addresses: Vec<SocketAddr> = addresses.collect();
    if addresses.len() < 2 {
        return Vec::new();
    }
    let attempts = addresses.into_iter().map(|address| async move {
        (address, timeout(TIMEOUT, async { TcpStream::connect(address).await.map(drop) }).await)
    });
    let (working, failed): (Vec<_>, Vec<_>) =
        join_all(attempts).await.into_iter().partition(|(_, result)| matches!(result, Ok(Ok(()))));
    let Some((other, _)) = working.first() else { return Vec::new() };
    let mut findings = Vec::new();
    for (address, result) in failed {
        let is_family_used = working.iter().any(|(working, _)| working.is_ipv4() == address.is_ipv4());
        let cause = match result {
            Err(_) => format!("no answer within {} s", TIMEOUT.as_secs()),
            Ok(Err(error)) if is_family_used => error.to_string(),
            // Many machines use only IPv4 or only IPv6, and an immediate error delays nothing.
            Ok(_) => continue,
        };
        let what = format!("failed to connect to {name} at {address}: {cause}");
        let why = format!(
            "the relay can use {other}, but connecting may take longer; check the network and the name's addresses"
        );
        findings.push(Finding::new(code, side, Level::Warning, what, why));
    }
    findings
}
