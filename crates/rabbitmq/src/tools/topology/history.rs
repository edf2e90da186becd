//! Binds a consumer's queues, for `postrider consumers start`.

use super::{Client, LapinConnection, NO_LIMIT, Topology, TopologyError, TopologyObject, explain};
use crate::settings::Settings;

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
