//! Delivery resumes if any relay can reach both servers.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use testenv::network::Host;
use testenv::{LIMIT, PostgresOptions};

use super::site::{Mode, Shared, all, in_network};

/// What happens to the host of the active relay.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerLoss,
    NoDatabase,
    /// This affects the standby's host too.
    ForgottenConnections,
    NoBroker,
    NoLargePacketsToBroker,
}

async fn resumes(shared: &Shared<'_>, fault: Fault, mode: Mode) -> Result<()> {
    let name = format!("{fault:?}");
    let case = shared.case(&name, mode, async |site| {
        site.start_both().await?;
        site.deliver().await?;
        site.env.add_fault_marker().await?;
        match fault {
            Fault::PowerLoss => site.cut_power().await?,
            Fault::NoDatabase => site.hosts[0].cut_path(site.database_port)?,
            Fault::ForgottenConnections => site.hosts.iter().try_for_each(Host::forget_connections)?,
            Fault::NoBroker => site.hosts[0].cut_path(site.broker_port)?,
            Fault::NoLargePacketsToBroker => site.hosts[0].drop_large_packets(site.broker_port)?,
        }
        let failed = Instant::now();
        site.deliver().await?;
        site.report("delivery resumed", failed);
        if matches!(fault, Fault::NoBroker | Fault::NoLargePacketsToBroker) {
            let page = site.relays[0].get("/readyz?standby=ok").await?;
            ensure!(page.status == 503, "a relay that cannot publish is ready: {page:?}");
            // The first relay must be able to take over again.
            site.hosts[0].repair()?;
            site.relays[0].wait_reason("standby", LIMIT).await?;
            site.relays[1].terminate(LIMIT).await?;
        }
        site.verify().await
    });
    case.await
}

async fn run(faults: &[Fault], modes: &[Mode]) -> Result<()> {
    in_network(PostgresOptions::default(), async |shared| {
        let cases =
            faults.iter().flat_map(|&fault| modes.iter().map(move |&mode| resumes(shared, fault, mode)));
        all(join_all(cases).await)
    })
    .await
}

mod extended {
    use super::*;

    const MODES: [Mode; 3] = [Mode::Wal, Mode::Polling, Mode::Pooled];

    #[tokio::test]
    async fn a_standby_replaces_a_relay_without_power_or_broker() -> Result<()> {
        run(&[Fault::PowerLoss, Fault::NoBroker], &[Mode::Wal]).await
    }

    #[tokio::test]
    async fn every_source_survives_a_lost_host_or_connection() -> Result<()> {
        run(&[Fault::PowerLoss, Fault::NoDatabase, Fault::ForgottenConnections], &MODES).await
    }

    #[tokio::test]
    async fn every_source_hands_over_without_a_broker() -> Result<()> {
        run(&[Fault::NoBroker, Fault::NoLargePacketsToBroker], &MODES).await
    }

    #[tokio::test]
    async fn every_source_hands_over_while_it_is_idle() -> Result<()> {
        in_network(PostgresOptions::default(), async |shared| {
            let cases = MODES.map(|mode| {
                shared.case("NoBroker while idle", mode, async |site| {
                    site.start_both().await?;
                    site.hosts[0].cut_path(site.broker_port)?;
                    let failed = Instant::now();
                    site.relays[1].wait_ready(LIMIT).await?;
                    site.report("the standby was active", failed);
                    site.verify().await
                })
            });
            all(join_all(cases).await)
        })
        .await
    }
}
