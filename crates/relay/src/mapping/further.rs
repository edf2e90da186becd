//! One event, several messages: what further routes make of the same row, while a team moves from one framework to
//! another, say.
//!
//! Invariant: the event stands at one position and is settled once, when the last of its messages is.

use crate::lsn::Position;
use crate::message::Message;
use crate::relation::RelationName;
use crate::row::Row;

use super::{ExtraRoute, Mapped, Mapping, UnmappableRow};

/// What a route makes of an event.
pub(crate) type Part = Result<Message, UnmappableRow>;

/// A further route made ready for use.
#[derive(Debug)]
pub(super) struct Route {
    events: Vec<Box<str>>,
    instead: bool,
    pub(super) mapping: Mapping,
}

impl Route {
    pub(super) fn new(further: &ExtraRoute) -> Route {
        let mut mapping = Mapping::new(further.mapping.clone());
        mapping.address.asks_row = false;
        Route { events: further.events.clone(), instead: further.instead, mapping }
    }

    /// What cannot be read is left to the settings around it.
    fn takes(&self, row: &Row<'_>) -> bool {
        let (Ok(aggregate_type), Ok(event_type)) = (row.aggregate_type.required(), row.event_type.required())
        else {
            return false;
        };
        let name = format!("{aggregate_type}.{event_type}");
        self.events.is_empty() || self.events.iter().any(|pattern| matches(pattern, &name))
    }
}

impl Mapping {
    /// Maps a row by each route that is for it.
    pub(super) fn map_by_all(
        &self,
        row: &Row<'_>,
        table: &RelationName,
        position: Position,
    ) -> Result<Mapped, UnmappableRow> {
        let mut routes = Vec::new();
        for route in self.further.iter().filter(|route| route.takes(row)) {
            routes.push(&route.mapping);
            if route.instead {
                return by(routes, row, table, position);
            }
        }
        routes.insert(0, self);
        by(routes, row, table, position)
    }
}

/// The first says what the event is; the others are its further parts, the next one last.
fn by(
    routes: Vec<&Mapping>,
    row: &Row<'_>,
    table: &RelationName,
    position: Position,
) -> Result<Mapped, UnmappableRow> {
    let mut made = routes.into_iter().map(|route| route.map_alone(row, table, position));
    let first = made.next().expect("an event has a route");
    let mut further: Vec<Part> = made.map(|made| made.map(|mapped| mapped.message)).collect();
    further.reverse();
    match first {
        Ok(mapped) => Ok(Mapped { further, ..mapped }),
        Err(refused) => Err(UnmappableRow { further, ..refused }),
    }
}

/// Whether the text is the pattern's, in which `*` is any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut left) = text.strip_prefix(head) else { return false };
    let mut pieces = rest.split('*').peekable();
    while let Some(piece) = pieces.next() {
        if pieces.peek().is_none() {
            return left.ends_with(piece);
        }
        let Some(at) = left.find(piece) else { return false };
        left = &left[at + piece.len()..];
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_any_text() {
        let check = |pattern: &str, text: &str, expected: bool| {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        };
        for (pattern, expected) in [
            ("order.placed", true),
            ("order.*", true),
            ("*.placed", true),
            ("*", true),
            ("o*.*d", true),
            ("order.placed*", true),
            ("*r.*la*", true),
            ("order.place", false),
            ("order", false),
            ("*.place", false),
            ("Order.*", false),
            ("o*x*d", false),
        ] {
            check(pattern, "order.placed", expected);
        }
        check("aba*aba", "aba", false);
        check("", "", true);
    }
}
