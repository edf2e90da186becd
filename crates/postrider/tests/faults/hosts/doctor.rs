//! `doctor` only warns about an endpoint or an address that the relay can do without.

use anyhow::{Result, ensure};
use serde_json::Value;
use testenv::PostgresOptions;
use testenv::network::{Host, SERVERS, SILENT};

use super::site::{Mode, Site, all, in_network};

/// Runs `doctor` on the first host, and expects a finding at `level` with each of these numbers and texts.
async fn expect_findings(site: &Site, level: &str, expected: &[(&str, &str)]) -> Result<()> {
    let output = site.hosts[0].program(&site.program).output(&["doctor", "--json"]).await?;
    ensure!(output.code == Some(i32::from(level == "error")), "{output}");
    let findings: Vec<Value> = serde_json::from_str(&output.stdout)?;
    for &(number, text) in expected {
        let is_match = |found: &Value| {
            found["number"] == number && found["level"] == level && found.to_string().contains(text)
        };
        ensure!(findings.iter().any(is_match), "no {level} {number} about {text}: {output}");
    }
    Ok(())
}

/// Ports 1 and 2 are silent, and port 3 refuses connections.
async fn endpoints(site: &mut Site) -> Result<()> {
    site.hosts[0].cut_path(1)?;
    site.hosts[0].cut_path(2)?;
    let urls = [1, 2, site.broker_port, 3].map(|port| format!("amqp://guest:guest@{SERVERS}:{port}"));
    site.program = site.program.clone().unset("rabbitmq.url");
    site.set("rabbitmq.urls", &urls.join(","));
    site.set("postgres.url", &Host::url(&site.env.relay_url()).replace('@', &format!("@{SERVERS}:3,")));
    site.start_relay()?;
    let expected = [("PR-060", ":1:"), ("PR-060", ":2:"), ("PR-060", ":3:"), ("PR-052", ":3 ")];
    expect_findings(site, "warning", &expected).await?;
    site.verify().await
}

async fn addresses(site: &mut Site) -> Result<()> {
    site.hosts[0].add_name_with_silent_address("servers.test")?;
    for (key, url) in [("postgres.url", site.env.relay_url()), ("rabbitmq.url", site.env.scope.amqp_url())] {
        site.set(key, &Host::url(&url).replace(SERVERS, "servers.test"));
    }
    site.start_relay()?;
    expect_findings(site, "warning", &[("PR-002", SILENT), ("PR-060", SILENT)]).await?;
    site.verify().await
}

async fn large_packets(site: &mut Site) -> Result<()> {
    site.hosts[0].drop_large_packets(site.broker_port)?;
    expect_findings(site, "error", &[("PR-060", "answer")]).await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn doctor_fails_only_if_the_relay_cannot_deliver() -> Result<()> {
        in_network(PostgresOptions::default(), async |shared| {
            all(<[_; 3]>::from(tokio::join!(
                shared.case("endpoints", Mode::Polling, endpoints),
                shared.case("addresses", Mode::Wal, addresses),
                shared.case("large packets", Mode::Wal, large_packets),
            )))
        })
        .await
    }
}
