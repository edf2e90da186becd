//! Maps one row to several messages (`[[route]]`), for example while consumers migrate to another framework.
//!
//! The messages share the event's position. The event completes when the last of them does.

use crate::message::{MappingError, Message};
use crate::outbox::Row;
use crate::pgoutput::Position;

use super::{ExtraRoute, Mapped, Mapping, UnmappableRow};

/// The message that one route builds from a row.
pub(crate) type RouteResult = Result<Message, UnmappableRow>;

/// An [`ExtraRoute`] with its templates resolved.
#[derive(Debug)]
pub(super) struct Route {
    events: Vec<Box<str>>,
    /// Matching events skip the default route and all later routes.
    instead: bool,
    pub(super) mapping: Mapping,
}

impl Route {
    pub(super) fn new(route: &ExtraRoute) -> Route {
        let mut mapping = Mapping::new(route.mapping.clone());
        mapping.destination.row_overrides = false;
        Route { events: route.events.clone(), instead: route.instead, mapping }
    }

    /// A row without a readable type matches no extra route, so only the main mapping reports it.
    fn accepts(&self, row: &Row<'_>) -> bool {
        let (Ok(aggregate_type), Ok(event_type)) = (row.aggregate_type.required(), row.event_type.required())
        else {
            return false;
        };
        let name = format!("{aggregate_type}.{event_type}");
        self.events.is_empty() || self.events.iter().any(|pattern| matches(pattern, &name))
    }
}

impl Mapping {
    /// Maps a row with the main mapping and each matching extra route.
    pub(super) fn map_all_routes(
        &self,
        row: &Row<'_>,
        position: Position,
        refusal: Option<&MappingError>,
    ) -> Result<Mapped, UnmappableRow> {
        let mut routes = Vec::new();
        for route in self.extra_routes.iter().filter(|route| route.accepts(row)) {
            routes.push(&route.mapping);
            if route.instead {
                return map_with(routes, row, position, refusal);
            }
        }
        routes.insert(0, self);
        map_with(routes, row, position, refusal)
    }
}

/// Returns the first route's result, with those of the other routes attached in reverse order.
fn map_with(
    routes: Vec<&Mapping>,
    row: &Row<'_>,
    position: Position,
    refusal: Option<&MappingError>,
) -> Result<Mapped, UnmappableRow> {
    let mut results = routes.into_iter().map(|route| route.map_one_route(row, position, refusal));
    let first = results.next().expect("an event has a route");
    let mut further: Vec<RouteResult> = results.map(|result| result.map(|mapped| mapped.message)).collect();
    further.reverse();
    match first {
        Ok(mapped) => Ok(Mapped { further, ..mapped }),
        Err(refused) => Err(UnmappableRow { further, ..refused }),
    }
}

/// Matches `text` against a pattern in which `*` matches any sequence of characters.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut remaining) = text.strip_prefix(head) else { return false };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    for piece in middle.split('*') {
        let Some((_, after)) = remaining.split_once(piece) else { return false };
        remaining = after;
    }
    remaining.ends_with(tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text() {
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
