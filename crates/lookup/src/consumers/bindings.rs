//! Asks RabbitMQ's management API for a consumer's bindings, which AMQP cannot query.

use postrider_config::{Config, Consumer, build};
use postrider_rabbitmq::OWNER_ARGUMENT;
use serde_json::Value;

use crate::http_client::management::Management;

/// A binding from a consumer's exchange to its queue.
pub struct QueueBinding {
    /// The binding key.
    pub pattern: String,
    /// The mark of the relay that has made it. Other tools and release 0.14.0 leave none.
    pub owner: Option<String>,
}

/// The patterns of the [`queue_bindings`], except those of other relays. `owner` is that of the consumer's record.
pub async fn bound_patterns(config: &Config, consumer: &Consumer, owner: &str) -> Option<Vec<String>> {
    let all = Box::pin(queue_bindings(config, consumer)).await?;
    let own = all.into_iter().filter(|binding| binding.owner.as_deref().is_none_or(|it| it == owner));
    Some(own.map(|binding| binding.pattern).collect())
}

/// Returns `None` if the API is not configured or does not answer.
pub async fn queue_bindings(config: &Config, consumer: &Consumer) -> Option<Vec<QueueBinding>> {
    let settings = build::publisher(config).ok()?;
    let endpoint = settings.endpoints.first()?;
    let api = Management::parse(config.rabbitmq.management_url.as_ref()?.expose()).ok()?;
    let api = api.or_login(endpoint.login(), &endpoint.password().ok()?);
    let exchange = consumer.exchange.as_deref().unwrap_or(&settings.exchange);
    let (kind, destination) = match consumer.partitions {
        Some(_) => ("e", format!("{}.partitions", consumer.queue)),
        None => ("q", consumer.queue.clone()),
    };
    let bindings: Vec<Value> =
        api.get(&["bindings", endpoint.vhost(), "e", exchange, kind, &destination]).await.ok()??;
    let parse = |binding: &Value| {
        Some(QueueBinding {
            pattern: binding["routing_key"].as_str()?.to_owned(),
            owner: binding["arguments"][OWNER_ARGUMENT].as_str().map(str::to_owned),
        })
    };
    Some(bindings.iter().filter_map(parse).collect())
}
