//! Chooses a message's exchange and routing key. The row's columns take precedence over the table's settings,
//! and those over the global settings.

use std::sync::Arc;

use super::template::Template;
use crate::message::{MappingError, short_string};
use crate::outbox::RelationName;

use super::placeholders::{self, Placeholder};
use super::{Event, Settings, optional_short_string};

/// The resolved templates for the exchange and the routing key.
#[derive(Debug)]
pub(super) struct Destination {
    exchange: Exchange,
    routing_key: Template<Placeholder>,
    tables: Vec<(RelationName, Option<Exchange>, Option<Template<Placeholder>>)>,
    /// False for an extra route, whose purpose is to send the event somewhere else.
    pub(super) row_overrides: bool,
}

#[derive(Debug)]
enum Exchange {
    Constant(Arc<str>),
    Template(Template<Placeholder>),
}

impl Destination {
    pub(super) fn new(settings: &Settings) -> Destination {
        let extras = &settings.extras;
        let exchange = |template: &Template| match template.constant() {
            Some(name) => Exchange::Constant(name.into()),
            None => Exchange::Template(placeholders::resolve(template, extras)),
        };
        let tables = settings.routes.iter().map(|route| {
            let key = route.routing_key.as_ref().map(|key| placeholders::resolve(key, extras));
            (route.table.clone(), route.exchange.as_ref().map(exchange), key)
        });
        Destination {
            exchange: exchange(&settings.exchange),
            routing_key: placeholders::resolve(&settings.routing_key, extras),
            tables: tables.collect(),
            row_overrides: true,
        }
    }

    pub(super) fn exchange(&self, event: &Event<'_>) -> Result<Arc<str>, MappingError> {
        if self.row_overrides
            && let Some(exchange) = optional_short_string("exchange", event.row.exchange.text()?)?
        {
            return Ok(exchange.into());
        }
        let for_table = self.tables.iter().find(|(table, ..)| table == event.row.table);
        match for_table.and_then(|(_, exchange, _)| exchange.as_ref()).unwrap_or(&self.exchange) {
            Exchange::Constant(name) => Ok(Arc::clone(name)),
            Exchange::Template(template) => {
                Ok(short_string("exchange", &placeholders::rendered(template, event)?)?.into())
            }
        }
    }

    /// Writes the event's routing key.
    pub(super) fn routing_key(&self, event: &Event<'_>, out: &mut String) -> Result<(), MappingError> {
        if self.row_overrides
            && let Some(key) = event.row.routing_key.text()?
        {
            out.push_str(key);
        } else {
            let for_table = self.tables.iter().find(|(table, ..)| table == event.row.table);
            let template = for_table.and_then(|(_, _, key)| key.as_ref()).unwrap_or(&self.routing_key);
            placeholders::render(template, event, out)?;
        }
        short_string("routing key", out).map(drop)
    }
}
