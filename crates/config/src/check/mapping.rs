//! Validates the keys that map outbox rows to messages.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, ensure};
use postrider_relay::{
    Extra, ExtraPlace, PAYLOAD, ROW_HEADERS, Role, TYPE_NAME, Template, is_own_header, known_names,
};

use crate::origin::{Origin, Values};
use crate::{Config, Message, MessageFormat, Outbox};

/// Returns an error for the first rule that is violated.
pub(super) fn check(config: &Config, values: &Values) -> Result<()> {
    let Config { outbox, rabbitmq, message, .. } = config;
    check_ordering(outbox, values)?;
    check_constant::<u8>("message.priority", &message.priority, u8::MAX)?;
    check_constant::<u32>("message.expiration", &message.expiration, u32::MAX)?;
    check_constant_length("message.reply_to", &message.reply_to)?;
    check_constant_length("message.content_encoding", &message.content_encoding)?;
    let columns = outbox.columns();
    for role in Role::ALL.into_iter().filter(|role| role.is_required() && *role != Role::Id) {
        let source = columns.get(role);
        ensure!(
            !source.column.is_empty() || source.default.is_some(),
            "read outbox.{key} from {}: every event needs this value; name a column, or set \
             outbox.defaults to {key}=TEXT",
            values[&format!("outbox.{}", role.as_str())].1,
            key = role.as_str()
        );
    }
    let extras = outbox.extras();
    check_extras(&extras, message, values)?;
    for route in &rabbitmq.routes {
        ensure!(
            outbox.table.contains(&route.table),
            "read rabbitmq.routes: {} is not in outbox.table; if you are removing that table, delete this entry too, \
             because the database remembers the route for the table's remaining events",
            route.table
        );
    }
    let templates = [
        ("rabbitmq.exchange", &rabbitmq.exchange),
        ("rabbitmq.routing_key", &rabbitmq.routing_key),
        ("message.source", &message.source),
        ("message.body", &message.body),
        ("message.id", &message.id),
        ("message.type", &message.event_type),
        ("message.correlation_id", &message.correlation_id),
        ("message.priority", &message.priority),
        ("message.expiration", &message.expiration),
        ("message.reply_to", &message.reply_to),
        ("message.content_encoding", &message.content_encoding),
        ("message.type_name", &message.type_name),
    ];
    let routes = rabbitmq.routes.iter().flat_map(|route| route.exchange.iter().chain(&route.routing_key));
    let routes = routes.map(|template| ("rabbitmq.routes", template));
    let headers = message.headers.iter().map(|header| ("message.headers", &header.value));
    for (path, template) in templates.into_iter().chain(routes).chain(headers) {
        let body_only = [PAYLOAD, ROW_HEADERS].into_iter().filter(|_| path == "message.body");
        // `message.type_name` cannot refer to itself.
        let known =
            known_names(&extras).into_iter().filter(|name| path != "message.type_name" || *name != TYPE_NAME);
        template.check(known.chain(body_only)).map_err(|error| {
            let origin = &values[path].1;
            let hint = "declare other columns of the table in outbox.extra";
            anyhow!("read {path} from {origin}: {error}; {hint}")
        })?;
    }
    let source_needed =
        matches!(message.format, MessageFormat::CloudEventsBinary | MessageFormat::CloudEventsStructured);
    ensure!(
        !source_needed || message.source.constant() != Some(""),
        "read message.source: it is empty, but CloudEvents require a source"
    );
    let has_body = message.body.constant() != Some("");
    ensure!(
        message.format != MessageFormat::Template || has_body,
        "read message.body: it is empty, and message.format = template takes the body from it"
    );
    let set_by_user = values["message.body"].1.is_user();
    ensure!(
        message.format == MessageFormat::Template || !set_by_user || !has_body,
        "read message.body from {}: it is used only with message.format = template, but the format is {}",
        values["message.body"].1,
        values["message.format"].0
    );
    ensure!(
        rabbitmq.exchange.constant().is_some() || !rabbitmq.declare,
        "use rabbitmq.exchange = \"{}\" with rabbitmq.declare = true: the name depends on the event; \
         create the exchanges yourself and set rabbitmq.declare to false",
        rabbitmq.exchange
    );
    Ok(())
}

fn check_ordering(outbox: &Outbox, values: &Values) -> Result<()> {
    let (setting, origin) = &values["outbox.aggregate_id"];
    if outbox.ordered {
        let source = outbox.columns().aggregate_id;
        ensure!(
            !source.column.is_empty() || source.default.is_some(),
            "read outbox.aggregate_id from {origin}: name the column whose events must stay in order, or \
             set outbox.ordered = false if there is none"
        );
        return Ok(());
    }
    ensure!(
        !outbox.names.id.is_empty(),
        "use outbox.ordered = false without outbox.id: the id serves as the aggregate, so name a unique column"
    );
    let is_unset =
        matches!(origin, Origin::Preset { .. }) || matches!(setting.as_str(), Some("" | "aggregate_id"));
    ensure!(
        is_unset,
        "use outbox.ordered = false with outbox.aggregate_id from {origin}: remove one of them"
    );
    Ok(())
}

/// Checks a numeric property now if it is the same for all events.
fn check_constant<T: std::str::FromStr + std::fmt::Display + Copy>(
    path: &str,
    template: &Template,
    max: T,
) -> Result<()> {
    let is_valid = template.constant().is_none_or(|text| text.is_empty() || text.parse::<T>().is_ok());
    ensure!(is_valid, "read {path}: expected an integer from 0 to {max}, or a column in braces");
    Ok(())
}

/// Checks the length of a text property now if it is the same for all events.
fn check_constant_length(path: &str, template: &Template) -> Result<()> {
    let bytes = template.constant().map_or(0, str::len);
    ensure!(bytes <= 255, "read {path}: it has {bytes} bytes, but AMQP allows at most 255");
    Ok(())
}

/// Checks that every column of `outbox.extra` has a valid, unique destination.
fn check_extras(extras: &[Extra], message: &Message, values: &Values) -> Result<()> {
    let mut destinations = BTreeSet::new();
    for extra in extras {
        match &extra.place {
            ExtraPlace::Template => {}
            ExtraPlace::Header(name) => {
                ensure!(
                    !is_own_header(name),
                    "read outbox.extra: the header {name} is reserved by Postrider; give it another name"
                );
                ensure!(
                    destinations.insert(format!("header {name}")),
                    "read outbox.extra: two columns go to the header {name}"
                );
            }
            ExtraPlace::Envelope(name) => {
                let no_envelope = matches!(
                    message.format,
                    MessageFormat::Raw | MessageFormat::JsonString | MessageFormat::Template
                );
                ensure!(
                    !no_envelope,
                    "read outbox.extra: {} goes to the envelope, and message.format = {} has none",
                    extra.column,
                    values["message.format"].0
                );
                ensure!(
                    message.format == MessageFormat::Envelope || is_attribute(name),
                    "read outbox.extra: a CloudEvents attribute name must be 1 to 20 characters from \
                     a-z and 0-9 and must not be reserved: {name}"
                );
                let standard = ["messageId", "type", "version", "occurredAt", "correlationId", "payload"];
                let is_free = message.format != MessageFormat::Envelope || !standard.contains(&&**name);
                ensure!(
                    is_free && destinations.insert(format!("member {name}")),
                    "read outbox.extra: the envelope has a member {name} already"
                );
            }
        }
    }
    Ok(())
}

/// Whether `name` can be an extension attribute (CloudEvents 1.0, "Naming conventions").
fn is_attribute(name: &str) -> bool {
    const RESERVED: [&str; 10] = [
        "specversion",
        "id",
        "source",
        "type",
        "subject",
        "time",
        "datacontenttype",
        "dataschema",
        "data",
        "traceparent",
    ];
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    (1..=20).contains(&name.len()) && name.bytes().all(allowed) && !RESERVED.contains(&name)
}
