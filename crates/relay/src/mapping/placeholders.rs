//! The placeholders that templates can use, and their values for an event.

use super::template::Template;
use crate::message::{MappingError, Reason};
use crate::outbox::{Extra, Role};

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

/// Looks up the template's placeholders. An extra column takes precedence over a built-in name.
pub(super) fn resolve(template: &Template, extras: &[Extra]) -> Template<Placeholder> {
    template.resolve(|name, has_json_filter| {
        if let Some(at) = extras.iter().position(|extra| extra.column == *name) {
            return Placeholder::Extra(at);
        }
        match &**name {
            SCHEMA => Placeholder::Schema,
            TABLE => Placeholder::Table,
            TYPE_NAME => Placeholder::TypeName,
            ROW_HEADERS => Placeholder::RowHeaders,
            POSITION => Placeholder::Position,
            PAYLOAD if has_json_filter => Placeholder::PayloadText,
            PAYLOAD => Placeholder::Payload,
            _ => Placeholder::Role(
                Role::named(name)
                    .unwrap_or_else(|| panic!("the unknown placeholder {{{name}}} passed validation")),
            ),
        }
    })
}

/// Renders the template for one event into a new string.
pub(super) fn rendered(template: &Template<Placeholder>, event: &Event<'_>) -> Result<String, MappingError> {
    let mut out = String::new();
    render(template, event, &mut out)?;
    Ok(out)
}

/// Renders the template for one event and appends it to `out`.
pub(super) fn render(
    template: &Template<Placeholder>,
    event: &Event<'_>,
    out: &mut String,
) -> Result<(), MappingError> {
    let value = |name: &Placeholder| match *name {
        Placeholder::Role(Role::Id) => Ok(event.id),
        Placeholder::Role(role) => event.row.get(role).text(),
        Placeholder::Extra(number) => event.row.extra(number).text(),
        Placeholder::Schema => Ok(Some(&*event.row.table.schema)),
        Placeholder::Table => Ok(Some(&*event.row.table.name)),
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
