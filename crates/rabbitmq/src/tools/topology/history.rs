//! Empties and binds a consumer's queues, for `postrider consumers start`.

use lapin::options::QueuePurgeOptions;
use tokio::time::timeout;

use super::{Client, LapinConnection, NO_LIMIT, Topology, TopologyError, TopologyObject, explain};
use crate::outage::Outage;
use crate::settings::Settings;
use crate::tools::lapin_error::{describe, reply_code};

/// Deletes the ready messages of the queue or of all its partitions, which must exist.
pub async fn purge_topology(settings: &Settings, topology: &Topology) -> Result<(), TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let limit = settings.confirm_timeout;
    let purge = async {
        let channel = broker.confirm_channel_within(limit).await?;
        for object in topology.objects(settings) {
            let TopologyObject::Queue { name, parking: Some(_) } = &object else { continue };
            let result =
                timeout(limit, channel.queue_purge(name.as_str().into(), QueuePurgeOptions::default())).await;
            if let Err(error) = result.map_err(|_| Outage::silent(&format!("purge {object}"), limit))? {
                let refusal = reply_code(&error).ok_or_else(|| broker.lost(&error))?;
                return Err(explain(&object, (refusal, describe(&error))));
            }
        }
        Ok(())
    };
    let result = purge.await;
    broker.close(limit).await;
    result
}

/// Binds the patterns of a topology whose other objects exist. Its number of requests does not depend on the partitions.
pub async fn bind_topology(settings: &Settings, topology: &Topology) -> Result<(), TopologyError> {
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let client = Client { broker, settings, delivery_limit: NO_LIMIT };
    let bind = async {
        for object in topology.objects(settings) {
            if matches!(&object, TopologyObject::Binding { source, .. } if *source == settings.exchange)
                && let Some(refusal) = client.declare(&object, false, NO_LIMIT).await?
            {
                return Err(explain(&object, refusal));
            }
        }
        Ok(())
    };
    let result = bind.await;
    client.broker.close(settings.confirm_timeout).await;
    result
}
