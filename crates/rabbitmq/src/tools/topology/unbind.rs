//! Removes the bindings that a consumer no longer wants.

use lapin::options::ExchangeUnbindOptions;
use tokio::time::timeout;

use super::plan::binding_arguments;
use super::{LapinConnection, PERMISSIONS, Topology, TopologyError};
use crate::outage::Outage;
use crate::settings::Settings;
use crate::tools::lapin_error::{describe, reply_code};

/// Removes the patterns of `topology` from `settings.exchange`. A binding that does not exist is ignored.
///
/// This removes the bindings of [`Topology::owner`] and those without an owner, but never those of another relay.
pub async fn unbind_topology(settings: &Settings, topology: &Topology) -> Result<(), TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let request = async {
        let channel = broker.connection.create_channel().await?;
        let owners = topology.owner.as_deref().map(Some).into_iter().chain([None]);
        for (owner, pattern) in
            owners.flat_map(|owner| topology.patterns.iter().map(move |pattern| (owner, pattern)))
        {
            let (from, key, arguments) =
                (settings.exchange.as_str().into(), pattern.as_str().into(), binding_arguments(owner));
            if topology.partitions.is_some() {
                let to = topology.hash_exchange().into();
                channel.exchange_unbind(to, from, key, ExchangeUnbindOptions::default(), arguments).await?;
            } else {
                channel.queue_unbind(topology.queue.as_str().into(), from, key, arguments).await?;
            }
        }
        Ok::<_, lapin::Error>(())
    };
    let (what, limit) = (format!("unbind queue {:?}", topology.queue), settings.confirm_timeout);
    let result = match timeout(limit, request).await {
        Ok(Err(error)) if reply_code(&error) == Some(403) => {
            Err(TopologyError::Refused(format!("{what}: {}{PERMISSIONS}", describe(&error))))
        }
        Ok(result) => result.map_err(|error| TopologyError::from(broker.lost(&error))),
        Err(_) => Err(Outage::silent(&what, limit).into()),
    };
    broker.close(limit).await;
    result
}
