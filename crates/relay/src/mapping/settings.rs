//! The settings that control how rows become messages.

use super::template::Template;
use crate::outbox::{Columns, Extra, RelationName, Role, Source, columns_of};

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
    /// The table of operator requests.
    pub command: Option<RelationName>,
    /// Logical messages (`pg_logical_emit_message`) with this prefix are events.
    pub message_prefix: Option<Box<str>>,
    /// Logical messages with this prefix are test events, and are sent to the queue of the same name.
    pub canary: Option<Box<str>>,
    /// Where each part of an event comes from.
    pub columns: Columns,
    /// Additional columns.
    pub extras: Vec<Extra>,
    /// A row is an event only if each of these columns, given as an index into `extras`, has the given text.
    pub only: Vec<(usize, Box<str>)>,
    /// The index into `extras` of the column that schedules a row. The default is `due_at` in `postrider.outbox`.
    pub due: Option<usize>,
    /// The exchange, unless the row overrides it.
    pub exchange: Template,
    /// The routing key, unless the row overrides it.
    pub routing_key: Template,
    /// Overrides for individual tables.
    pub routes: Vec<TableRoute>,
    /// The format of the body.
    pub format: Format,
    /// The properties and headers.
    pub shape: Shape,
    /// The maximum body size in bytes.
    pub message_bytes_max: usize,
    /// Extra routes, in publishing order.
    pub further: Vec<ExtraRoute>,
}

/// Where the events of one table go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRoute {
    /// The table.
    pub table: RelationName,
    /// Overrides [`Settings::exchange`].
    pub exchange: Option<Template>,
    /// Overrides [`Settings::routing_key`].
    pub routing_key: Option<Template>,
}

/// A route that publishes an additional message for matching events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtraRoute {
    /// `AGGREGATE_TYPE.EVENT_TYPE` patterns with `*` as a wildcard. An empty list matches all events.
    pub events: Vec<Box<str>>,
    /// Matching events skip the main mapping and all later routes.
    pub instead: bool,
    /// The route's mapping. It ignores the row's `exchange` and `routing_key` columns.
    pub mapping: Settings,
}

impl Default for Settings {
    fn default() -> Self {
        let template = |text: &str| text.parse().expect("the default template is valid");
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
    /// Every template, and whether it may use `{payload}`.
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
        let shape =
            [message_id, event_type, correlation_id, type_name, &self.shape.priority, &self.shape.expiration];
        let shape = shape.into_iter().chain(headers.iter().map(|header| &header.value));
        let others = [&self.exchange, &self.routing_key].into_iter().chain(routes).chain(shape);
        others.map(|template| (template, false)).chain(format)
    }

    /// The optional roles that are configured with a custom column name and no default. Their columns must
    /// exist, because the user evidently relies on them.
    pub(crate) fn renamed_roles(&self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(|role| {
            let Source { column, default } = self.columns.get(*role);
            !role.is_required() && default.is_none() && !column.is_empty() && &**column != role.as_str()
        })
    }

    /// The columns that every outbox table must have.
    pub fn required_columns(&self) -> Vec<&str> {
        let roles = Role::ALL.into_iter().filter(|role| role.is_required()).chain(self.renamed_roles());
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

    /// The columns that are read if a table has them.
    pub fn mapped_columns(&self) -> impl Iterator<Item = &str> {
        let roles = Role::ALL.into_iter().map(|role| &*self.columns.get(role).column);
        roles.chain(self.extras.iter().map(|extra| &*extra.column)).flat_map(columns_of)
    }
}
