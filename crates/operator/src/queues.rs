//! Checks a consumer's patterns and declares its queues, for `queue declare`, `consumers` and `doctor`.

use std::num::NonZeroU16;

use postrider_config::{Config, ConfigError};
use postrider_rabbitmq::{
    Declaration, Partitions, Settings, Topology, TopologyError, TopologyObject, declare_topology,
    exchange_type,
};
use postrider_relay::has_literal_wildcard;
use postrider_terminal::notice;

/// Sets the exchange to which a queue is bound, unless that is the relay's.
pub(crate) fn bound_to(mut settings: Settings, exchange: Option<&str>) -> Result<Settings, ConfigError> {
    if let Some(exchange) = exchange {
        exchange.clone_into(&mut settings.exchange);
    }
    if settings.exchange.is_empty() {
        let message = "bind the queue: rabbitmq.exchange is empty or a template; give --exchange, or exchange in a [[consumer]] section";
        return Err(ConfigError(message.to_owned()));
    }
    Ok(settings)
}

/// Fails if [`declare`] would refuse the patterns or an existing queue or exchange. It changes and prints nothing.
pub(crate) async fn check(settings: &Settings, topology: &Topology) -> anyhow::Result<Vec<Declaration>> {
    Ok(declare_quietly(settings, topology, true).await?.0)
}

/// Also returns the type of the exchange, if the user may check it.
async fn declare_quietly(
    settings: &Settings,
    topology: &Topology,
    dry_run: bool,
) -> anyhow::Result<(Vec<Declaration>, Option<String>)> {
    let found = Box::pin(exchange_type(settings)).await;
    let (exchange, actual_type) = (&settings.exchange, found.as_ref().unwrap_or(&settings.exchange_type));
    for pattern in &topology.patterns {
        if let Some(why) = why_nothing_matches(pattern, exchange, actual_type) {
            let assumed =
                if found.is_none() { ". The type was taken from rabbitmq.exchange_type" } else { "" };
            let literal = "If a routing key really has this text, bind it in RabbitMQ's management interface";
            return Err(
                ConfigError(format!("bind the pattern {pattern:?}: {why}. {literal}{assumed}")).into()
            );
        }
    }
    match Box::pin(declare_topology(settings, topology, dry_run)).await {
        Err(TopologyError::Invalid(message)) => Err(ConfigError(message).into()),
        result => Ok((result?, found)),
    }
}

/// Checks the patterns, creates what is missing, and prints what the user has to know about the result.
pub(crate) async fn declare(
    settings: &Settings,
    topology: &Topology,
    dry_run: bool,
) -> anyhow::Result<Vec<Declaration>> {
    let (mut declarations, found) = declare_quietly(settings, topology, dry_run).await?;
    let (exchange, actual_type) = (&settings.exchange, found.as_ref().unwrap_or(&settings.exchange_type));
    if found.is_none() {
        notice(&format!(
            "the type of the exchange {exchange:?} could not be checked, probably because the user lacks the configure \
             permission on it; the patterns were checked for the type {actual_type} (rabbitmq.exchange_type)"
        ));
    }
    for pattern in &topology.patterns {
        if let Some(effect) = unexpected_effect(pattern, exchange, actual_type) {
            notice(&format!("the pattern {pattern:?} {effect}"));
        }
    }
    // The first object is the relay's exchange, for which any type is accepted.
    if let Some(Declaration { object: TopologyObject::Exchange { kind, .. }, .. }) = declarations.first_mut()
    {
        kind.clone_from(actual_type);
    }
    if let Some(Partitions { count, .. }) = &topology.partitions {
        notice(&format!(
            "to read all partitions, give each replica queue={:?} and partitions={count}",
            topology.queue
        ));
        notice(
            "order across a restart of RabbitMQ needs Khepri or sequence numbers, because aggregates can otherwise \
             move to another partition; `postrider doctor` checks for Khepri if rabbitmq.management_url is set",
        );
    }
    if declarations.iter().any(is_untouched_binding) {
        notice(
            "the partitions have messages or consumers, so their own bindings were left unchanged; to restore one, \
             repeat this command while they have neither",
        );
    }
    Ok(declarations)
}

/// Explains a wildcard that an exchange of the type `kind` takes literally, so that the queue would stay empty.
pub(crate) fn why_nothing_matches(pattern: &str, exchange: &str, kind: &str) -> Option<String> {
    match kind {
        "topic" if has_literal_wildcard(pattern) => Some(
            "* and # are wildcards only as whole words between dots. Write 'order.*' for one further word or 'order.#' \
             for any number, and repeat --bind for several patterns"
                .to_owned(),
        ),
        "direct" if pattern.contains(['*', '#']) => Some(format!(
            "the exchange {exchange:?} has the type direct, which has no wildcards. Repeat --bind for each routing key, \
             or use a topic exchange"
        )),
        _ => None,
    }
}

/// Says how an exchange of the type `kind` treats the pattern, if it does not select events by it.
fn unexpected_effect(pattern: &str, exchange: &str, kind: &str) -> Option<String> {
    let because = format!("because the exchange {exchange:?} has the type {kind}");
    let has_wildcard = pattern.contains(['*', '#']);
    match kind {
        "topic" | "direct" => None,
        // On a headers exchange, a binding without arguments matches every message.
        "fanout" | "headers" => (!matches!(pattern, "#" | ""))
            .then(|| format!("is ignored, {because}; the queue receives every event")),
        "x-consistent-hash" | "x-modulus-hash" | "x-random" | "x-local-random" => {
            Some(format!("selects no events, {because}, which divides all events among its queues"))
        }
        _ => has_wildcard
            .then(|| format!("may be ignored or taken literally, {because}; its plugin decides that")),
    }
}

pub(crate) fn partitions(
    config: &Config,
    count: Option<NonZeroU16>,
    hash_header: Option<&str>,
) -> Result<Option<Partitions>, ConfigError> {
    let Some(count) = count else { return Ok(None) };
    // RabbitMQ sends all messages that lack the header to the same partition.
    let default = config.message.own_headers.then(|| "aggregate_id".to_owned());
    let Some(hash_header) = hash_header.map(str::to_owned).or(default) else {
        let message = "partition by aggregate: with message.own_headers = false, messages have no aggregate_id \
                       header; give --hash-header with a header that identifies the aggregate, or hash_header in a \
                       [[consumer]] section";
        return Err(ConfigError(message.to_owned()));
    };
    Ok(Some(Partitions { count, hash_header }))
}

fn is_untouched_binding(declaration: &Declaration) -> bool {
    matches!(declaration, Declaration { object: TopologyObject::Binding { .. }, existed: Some(true) })
}

pub(crate) fn state(declaration: &Declaration, dry_run: bool) -> &'static str {
    match (declaration.existed, dry_run) {
        _ if is_untouched_binding(declaration) => "unchanged",
        (Some(true), _) => "present",
        (Some(false), false) => "created",
        (Some(false), true) => "would create",
        (None, false) => "bound",
        (None, true) => "would bind",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_are_wildcards() {
        assert_eq!(["order*", "a.*,b.*", "order.**", "#.a#"].map(has_literal_wildcard), [true; 4]);
        assert_eq!(["order.*", "#", "*.placed.#", ""].map(has_literal_wildcard), [false; 4]);
    }

    #[test]
    fn a_pattern_is_judged_by_the_type_of_the_exchange() {
        let patterns = ["order.placed", "order.*", "order*", "#", ""];
        // `r` means refused, and `n` bound with a notice.
        for (kind, expected) in [
            ("topic", "--r--"),
            ("direct", "-rrr-"),
            ("fanout", "nnn--"),
            ("headers", "nnn--"),
            ("x-consistent-hash", "nnnnn"),
            ("x-delayed-message", "-nnn-"),
        ] {
            let judge = |pattern| match (
                why_nothing_matches(pattern, "x", kind),
                unexpected_effect(pattern, "x", kind),
            ) {
                (Some(_), _) => 'r',
                (None, Some(_)) => 'n',
                (None, None) => '-',
            };
            assert_eq!(String::from_iter(patterns.map(judge)), expected, "{kind}");
        }
    }
}
