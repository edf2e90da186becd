//! Compares the configured broker with those that the database records, and asks it for its name if that is needed.

use postrider_config::{Config, build};
use postrider_postgres::preflight::identity::{Broker, Comparison, Identity};
use postrider_postgres::{Admin, Error};
use postrider_rabbitmq::{Endpoint, Settings, cluster_name};
use tokio::task::JoinSet;

/// How often an address is asked for its name. Behind a load balancer, each node may have another.
const ATTEMPTS: usize = 5;

/// Fails unless the configured broker is one of the relay's. A configuration without a broker passes.
pub async fn check_broker(config: &Config, admin: &Admin) -> Result<(), Error> {
    let (slot, Ok(settings)) = (&config.postgres.slot, build::publisher(config)) else { return Ok(()) };
    let (identity, broker) = check_if_reachable(&settings, admin, slot).await?;
    if identity.compare(slot, &broker) == Comparison::Unknown {
        let cause = format!(
            "{broker} has a new address, and is unreachable or refuses the login; run postrider doctor"
        );
        return Err(Error::outage("compare the broker with the recorded one", cause));
    }
    Ok(())
}

/// Fails if the broker is known to be none of the relay's. Returns the record, and what is known about the broker.
pub async fn check_if_reachable(
    settings: &Settings,
    admin: &Admin,
    slot: &str,
) -> Result<(Identity, Broker), Error> {
    let (identity, mut broker) = (Identity::read_if_permitted(admin, slot).await?, configured(settings));
    if identity.compare(slot, &broker) == Comparison::Unknown {
        broker = with_names(settings, &identity.brokers).await;
    }
    match identity.compare(slot, &broker) {
        Comparison::Different(problem) => Err(problem.into()),
        Comparison::Same | Comparison::Unknown => Ok((identity, broker)),
    }
}

/// What the configuration says about its broker.
fn configured(settings: &Settings) -> Broker {
    Broker {
        vhost: settings.endpoints.first().map_or("", Endpoint::vhost).to_owned(),
        addresses: settings.endpoints.iter().map(|endpoint| endpoint.peer().to_lowercase()).collect(),
        names: Vec::new(),
    }
}

/// The configured broker, with the names that its nodes announce. The search ends once it has found a name of `wanted`.
pub async fn with_names(settings: &Settings, wanted: &[Broker]) -> Broker {
    let mut searches = JoinSet::new();
    for endpoint in &settings.endpoints {
        searches.spawn(ask_endpoint(endpoint.clone(), settings.clone(), wanted.to_vec()));
    }
    let mut broker = configured(settings);
    while let Some(Ok(found)) = searches.join_next().await {
        broker.merge(&found);
        if is_among(&broker, wanted) {
            break;
        }
    }
    broker
}

async fn ask_endpoint(endpoint: Endpoint, settings: Settings, wanted: Vec<Broker>) -> Broker {
    let mut broker = configured(&settings);
    for _ in 0..ATTEMPTS {
        let Ok(name) = cluster_name(&endpoint, &settings).await else { break };
        broker.add_name(&name);
        if is_among(&broker, &wanted) {
            break;
        }
    }
    broker
}

fn is_among(broker: &Broker, others: &[Broker]) -> bool {
    others.iter().any(|other| other.is_same(broker))
}
