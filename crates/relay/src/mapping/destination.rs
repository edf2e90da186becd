//! Chooses a message's exchange and routing key. The row's columns take precedence over the table's settings,
//! and those over the global settings.

use std::sync::Arc;

use super::template::Template;
use crate::message::{MappingError, Reason, short_string};
use crate::outbox::{Extra, RelationName};

use super::placeholders::{self, Placeholder};
use super::{Event, Settings, TableRoute, optional_short_string};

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
    /// The table's route uses a column that the settings do not declare. This is the error text.
    Unresolved(String),
}

impl Exchange {
    fn new(template: &Template, extras: &[Extra]) -> Exchange {
        match template.constant() {
            Some(name) => Exchange::Constant(name.into()),
            None => Exchange::Template(placeholders::resolve(template, extras)),
        }
    }
}

impl Destination {
    pub(super) fn new(settings: &Settings) -> Destination {
        let extras = &settings.extras;
        let mut destination = Destination {
            exchange: Exchange::new(&settings.exchange, extras),
            routing_key: placeholders::resolve(&settings.routing_key, extras),
            tables: Vec::new(),
            row_overrides: true,
        };
        destination.set_table_routes(settings, &[]);
        destination
    }

    /// Uses the routes of the settings and the `recorded` ones, which were written for another configuration.
    pub(super) fn set_table_routes(&mut self, settings: &Settings, recorded: &[TableRoute]) {
        let extras = &settings.extras;
        let resolve = |TableRoute { table, exchange, routing_key }: &TableRoute| {
            let check = |template: &Template| template.check(placeholders::known_names(extras));
            if let Err(error) = exchange.iter().chain(routing_key).try_for_each(check) {
                let text =
                    format!("the recorded route of {}.{} is invalid: {error}", table.schema, table.name);
                return (table.clone(), Some(Exchange::Unresolved(text)), None);
            }
            let exchange = exchange.as_ref().map(|template| Exchange::new(template, extras));
            (table.clone(), exchange, routing_key.as_ref().map(|key| placeholders::resolve(key, extras)))
        };
        self.tables = settings.routes.iter().chain(recorded).map(resolve).collect();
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
            Exchange::Unresolved(text) => Err((Reason::MissingColumn, text.clone())),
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
