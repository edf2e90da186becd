//! How rows become messages, as the configuration has it.

use crate::columns::{Columns, Role, Source};
use crate::extra::Extra;
use crate::member::columns_of;
use crate::relation::RelationName;
use crate::template::Template;

use super::envelope::Format;
use super::shape::{HeaderTemplate, Shape};

/// Implements `Deserialize` for settings that are written as strings.
macro_rules! deserialize_from_str {
    ($($type:ty),*) => {$(
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

deserialize_from_str!(Template, HeaderTemplate, Extra);

/// How rows become messages; [`Settings::default`] has the documented defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The outbox tables, as the publication names them.
    pub tables: Vec<RelationName>,
    /// The table of operators' commands, whose rows are no events.
    pub command: Option<RelationName>,
    /// The prefix of logical messages that are events (`pg_logical_emit_message`); without one, none is.
    pub message_prefix: Option<Box<str>>,
    /// The prefix of logical messages that are test events, and the queue that they go to; without one, none is.
    pub canary: Option<Box<str>>,
    /// Where each part of an event comes from.
    pub columns: Columns,
    /// Further columns.
    pub extras: Vec<Extra>,
    /// Only rows with these texts in these extra columns, by number, are events.
    pub only: Vec<(usize, Box<str>)>,
    /// The extra column, by number, that says when a row's message is to be sent: one that is due after its commit is
    /// not sent by itself.
    pub due: Option<usize>,
    /// Makes the exchange for rows that name none.
    pub exchange: Template,
    /// Makes the routing key for rows that bring none.
    pub routing_key: Template,
    /// What is different for single tables.
    pub routes: Vec<TableRoute>,
    /// What the body is.
    pub format: Format,
    /// What the message says beside its route and its body.
    pub shape: Shape,
    /// The largest body that the broker takes, in bytes.
    pub message_bytes_max: usize,
    /// Where events go as well, in order.
    pub further: Vec<ExtraRoute>,
}

/// Where the events of one table go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRoute {
    /// The table.
    pub table: RelationName,
    /// In place of [`Settings::exchange`].
    pub exchange: Option<Template>,
    /// In place of [`Settings::routing_key`].
    pub routing_key: Option<Template>,
}

/// A further route: events that it is for go there as well.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtraRoute {
    /// Which events, as `AGGREGATE_TYPE.EVENT_TYPE`, in which `*` is any text; without one, all.
    pub events: Vec<Box<str>>,
    /// Its events go by no later route, and not as the settings around it say.
    pub instead: bool,
    /// How it makes messages; a row's own exchange and routing key are not for it.
    pub mapping: Settings,
}

impl Default for Settings {
    fn default() -> Self {
        let template = |text: &str| text.parse().expect("a template");
        Settings {
            tables: vec![RelationName::new("postrider", "outbox")],
            command: Some(RelationName::new("postrider", "command")),
            message_prefix: None,
            canary: None,
            columns: Columns::default(),
            extras: Vec::new(),
            only: Vec::new(),
            due: None,
            exchange: template("postrider"),
            routing_key: template("{aggregate_type}.{event_type}"),
            routes: Vec::new(),
            format: Format::Raw,
            shape: Shape::default(),
            message_bytes_max: 16 << 20,
            further: Vec::new(),
        }
    }
}

impl Settings {
    /// Every template, each with whether the payload may stand in it.
    pub fn templates(&self) -> impl Iterator<Item = (&Template, bool)> {
        let routes = self.routes.iter().flat_map(|route| route.exchange.iter().chain(&route.routing_key));
        let format = match &self.format {
            Format::CloudEventsBinary { source, .. } | Format::CloudEventsStructured { source } => {
                Some((source, false))
            }
            Format::Template(body) => Some((body, true)),
            Format::Raw | Format::JsonString | Format::Envelope => None,
        };
        let Shape { message_id, event_type, correlation_id, headers, type_name, .. } = &self.shape;
        let shape = [message_id, event_type, correlation_id, type_name];
        let shape = shape.into_iter().chain(headers.iter().map(|header| &header.value));
        let others = [&self.exchange, &self.routing_key].into_iter().chain(routes).chain(shape);
        others.map(|template| (template, false)).chain(format)
    }

    /// The parts of an event that may be missing, but have columns of other names than usual: whoever names a column
    /// relies on it.
    pub(crate) fn named(&self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(|role| {
            let Source { column, default } = self.columns.get(*role);
            !role.is_required() && default.is_none() && !column.is_empty() && &**column != role.as_str()
        })
    }

    /// The columns that each outbox table has to have.
    pub fn required_columns(&self) -> Vec<&str> {
        let roles = Role::ALL.into_iter().filter(|role| role.is_required()).chain(self.named());
        let sources = roles.map(|role| self.columns.get(role));
        let columns = sources.filter(|source| source.default.is_none() && !source.column.is_empty());
        let extras = self.extras.iter().filter(|extra| extra.required);
        let mut all: Vec<&str> = columns
            .map(|source| &*source.column)
            .chain(extras.map(|extra| &*extra.column))
            .flat_map(columns_of)
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}
