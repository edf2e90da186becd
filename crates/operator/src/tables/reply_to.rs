//! Finds the one value of `reply_to` that RabbitMQ refuses from a relay.

use postrider_config::Config;

/// RabbitMQ accepts this address only from a channel that consumes the direct replies.
pub(crate) const DIRECT: &str = "amq.rabbitmq.reply-to";

pub(crate) const WHY: &str =
    "RabbitMQ accepts that address only from a client that consumes the replies, so the event is quarantined";

/// Describes the problem if the default route or a `[[route]]` always uses that address.
pub(crate) fn check(config: &Config) -> Option<String> {
    let mut configs = std::iter::once(config).chain(config.routes.iter().map(|route| &route.config));
    configs
        .any(|config| config.message.reply_to.constant() == Some(DIRECT))
        .then(|| format!("message.reply_to is {DIRECT}"))
}
