//! Removes the bindings that a consumer no longer wants.

use lapin::options::ExchangeUnbindOptions;
use lapin::types::FieldTable;
use tokio::time::timeout;

use super::{LapinConnection, Topology, TopologyError};
use crate::outage::Outage;
use crate::settings::Settings;

/// Removes the patterns of `topology` from `settings.exchange`. A binding that does not exist is ignored.
pub async fn unbind_topology(settings: &Settings, topology: &Topology) -> Result<(), TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let request = async {
        let channel = broker.connection.create_channel().await?;
        for pattern in &topology.patterns {
            let (from, key, arguments) =
                (settings.exchange.as_str().into(), pattern.as_str().into(), FieldTable::default());
            if topology.partitions.is_some() {
                let to = topology.hash_exchange().into();
                channel.exchange_unbind(to, from, key, ExchangeUnbindOptions::default(), arguments).await?;
            } else {
                channel.queue_unbind(topology.queue.as_str().into(), from, key, arguments).await?;
            }
        }
        Ok::<_, lapin::Error>(())
    };
    let limit = settings.confirm_timeout;
    let result = match timeout(limit, request).await {
        Ok(result) => result.map_err(|error| broker.lost(&error)),
        Err(_) => Err(Outage::silent(&format!("unbind queue {:?}", topology.queue), limit)),
    };
    broker.close(limit).await;
    Ok(result?)
}
