//! The placeholders that templates can use, and their values for an event.

use super::template::Template;
use crate::message::reason::{MappingError, Reason};
use crate::outbox::columns::Role;
use crate::outbox::extra::Extra;

use super::Event;

/// A resolved placeholder name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placeholder {
    /// A standard column.
    Role(Role),
    /// The extra column with this index.
    Extra(usize),
    /// The table's schema.
    Schema,
    /// The table's name.
    Table,
    /// The consumers' name for the event type, usually a class name.
    TypeName,
    /// The event's position in the WAL.
    Position,
    /// The payload as JSON.
    Payload,
    /// The payload as text, for `{payload|json}`.
    PayloadText,
    /// The headers from the row and its extra columns, as a JSON object.
    RowHeaders,
}

const SCHEMA: &str = "schema";
const TABLE: &str = "table";
/// The placeholder for the consumers' name of an event type.
pub const TYPE_NAME: &str = "type_name";
pub(super) const POSITION: &str = "position";

/// The placeholder that the body template can use in addition to [`known_names`].
pub const PAYLOAD: &str = "payload";
/// The body template's placeholder for the headers from the row and its extra columns, as a JSON object.
pub const ROW_HEADERS: &str = "row_headers";

/// The placeholders that every template can use.
pub fn known_names(extras: &[Extra]) -> Vec<&str> {
    // The payload and the headers are too large and too sensitive for a routing key or a property.
    let roles = Role::ALL.into_iter().filter(|role| !matches!(role, Role::Payload | Role::Headers));
    let own = roles.map(Role::as_str).chain([SCHEMA, TABLE, TYPE_NAME, POSITION]);
    let mut names: Vec<&str> = own.collect();
    // An extra column may have the same name as a built-in placeholder.
    for extra in extras {
        if !names.contains(&&*extra.column) {
            names.push(&extra.column);
        }
    }
    names
}

pub(super) fn resolve(template: &Template, extras: &[Extra]) -> Template<Placeholder> {
    let resolved = template.resolve(|name, is_text| {
        if let Some(at) = extras.iter().position(|extra| extra.column == *name) {
            return Ok(Placeholder::Extra(at));
        }
        match &**name {
            SCHEMA => Ok(Placeholder::Schema),
            TABLE => Ok(Placeholder::Table),
            TYPE_NAME => Ok(Placeholder::TypeName),
            ROW_HEADERS => Ok(Placeholder::RowHeaders),
            POSITION => Ok(Placeholder::Position),
            PAYLOAD => Ok(if is_text { Placeholder::PayloadText } else { Placeholder::Payload }),
            word => Role::named(word).map(Placeholder::Role).ok_or_else(|| word.to_owned()),
        }
    });
    resolved.unwrap_or_else(|name| panic!("the unknown placeholder {{{name}}} passed validation"))
}

/// Renders the template for one event.
pub(super) fn render(
    template: &Template<Placeholder>,
    event: &Event<'_>,
    out: &mut String,
) -> Result<(), MappingError> {
    let value = |name: &Placeholder| match *name {
        Placeholder::Role(Role::Id) => Ok(event.id),
        Placeholder::Role(role) => event.row.get(role).text(),
        Placeholder::Extra(number) => event.row.extra(number).text(),
        Placeholder::Schema => Ok(Some(&*event.table.schema)),
        Placeholder::Table => Ok(Some(&*event.table.name)),
        Placeholder::TypeName => Ok(event.type_name),
        Placeholder::Position => Ok(event.position),
        Placeholder::Payload => Ok(event.payload),
        Placeholder::PayloadText => Ok(event.payload_text),
        Placeholder::RowHeaders => Ok(event.row_headers),
    };
    let null = |name: &Placeholder| match *name {
        Placeholder::Role(role) => event.row.get(role).null(),
        Placeholder::Extra(number) => event.row.extra(number).null(),
        Placeholder::Payload | Placeholder::PayloadText => event.row.payload.null(),
        Placeholder::RowHeaders => event.row.headers.null(),
        Placeholder::Schema | Placeholder::Table | Placeholder::TypeName | Placeholder::Position => {
            (Reason::BadValue, "{type_name} is not available in this template".to_owned())
        }
    };
    template.render(out, value, null)
}
