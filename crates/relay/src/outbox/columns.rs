//! The standard columns of an outbox table. This is the only list of them.

use serde::Deserialize;

/// Generates [`Columns`] and [`Role`] from a list of field, variant and description.
macro_rules! columns {
    ($($field:ident $role:ident $description:literal,)*) => {
        /// One `T` for each standard column. The default value maps the columns of `postrider.outbox`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
        pub struct Columns<T = Source> {
            $(#[doc = $description] pub $field: T,)*
        }

        /// Identifies a standard column by its purpose, whatever a table calls it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Role {
            $(#[doc = $description] $role,)*
        }

        impl<T> Columns<T> {
            /// Calls `f` for each role, in declaration order.
            pub fn from_fn(mut f: impl FnMut(Role) -> T) -> Self {
                Columns { $($field: f(Role::$role),)* }
            }

            /// Applies `f` to each value, in declaration order.
            pub fn map<'a, U>(&'a self, mut f: impl FnMut(&'a T) -> U) -> Columns<U> {
                Columns { $($field: f(&self.$field),)* }
            }

            /// Returns the value for `role`.
            pub fn get(&self, role: Role) -> &T {
                match role { $(Role::$role => &self.$field,)* }
            }
        }

        impl Role {
            /// Every role, in declaration order.
            pub const ALL: [Role; [$(Role::$role),*].len()] = [$(Role::$role),*];

            /// The column's name in `postrider.outbox`, which is also its configuration key and placeholder.
            pub const fn as_str(self) -> &'static str {
                match self { $(Role::$role => stringify!($field),)* }
            }

            /// The column's description in the configuration reference.
            pub const fn description(self) -> &'static str {
                match self { $(Role::$role => $description,)* }
            }
        }
    };
}

columns! {
    id Id "Column with the event id. If set to an empty string, ids are generated as `<system id>/<timeline>/<position>`, or with polling as `<commit time>/0/<position>`.",
    aggregate_type AggregateType "Column with the aggregate's type, such as `order`.",
    aggregate_id AggregateId "Column with the aggregate's id. Events with the same aggregate type and id are delivered in order.",
    event_type EventType "Column with the event type.",
    event_version EventVersion "Optional integer column with the version of the event type. An optional column must exist if you configure another name for it.",
    payload Payload "Column with the payload.",
    headers Headers "Optional column with message headers as a flat JSON object.",
    occurred_at OccurredAt "Optional column with the time of the event: `timestamptz`, or `timestamp` or `date` in UTC.",
    aggregate_seq AggregateSeq "Optional integer column with the event's sequence number in its aggregate.",
    correlation_id CorrelationId "Optional column with the correlation id.",
    causation_id CausationId "Optional column with the id of the message that caused the event.",
    traceparent Traceparent "Optional column with the W3C trace context.",
    routing_key RoutingKey "Optional column that overrides the routing key for one event.",
    exchange Exchange "Optional column that overrides the exchange for one event.",
    content_type ContentType "Optional column that overrides the content type for one event.",
}

impl Role {
    /// The inverse of [`Role::as_str`].
    pub fn named(name: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.as_str() == name)
    }

    /// Whether every event needs this column.
    pub fn is_required(self) -> bool {
        matches!(self, Role::Id | Role::AggregateType | Role::AggregateId | Role::EventType | Role::Payload)
    }
}

/// Where the value of a role comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The column's name, or an empty string if the table has no column for the role.
    pub column: Box<str>,
    /// The value to use if the column is NULL or missing.
    pub default: Option<Box<str>>,
}

impl Source {
    /// A column without a default value.
    pub fn column(name: &str) -> Source {
        Source { column: name.into(), default: None }
    }
}

impl Default for Columns<Source> {
    fn default() -> Self {
        Columns::from_fn(|role| Source::column(role.as_str()))
    }
}
