//! Reads the members of an untrusted JSON object one at a time. Collecting them into a map first could take many
//! times the size of the row.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// The text is not a JSON object. serde's error is dropped, because it may quote the text.
#[derive(Debug)]
pub(crate) struct NotAnObject;

/// Calls `visit` with the name and the JSON text of each member, in order.
pub(crate) fn for_each_member<'a>(
    json: &'a str,
    visit: impl FnMut(Cow<'a, str>, &'a str),
) -> Result<(), NotAnObject> {
    let mut parser = serde_json::Deserializer::from_str(json);
    parser.deserialize_map(Members(visit)).and_then(|()| parser.end()).map_err(|_| NotAnObject)
}

/// Returns the JSON text of the last member called `wanted`.
pub(crate) fn find_member<'a>(json: &'a str, wanted: &str) -> Option<&'a str> {
    let mut found = None;
    for_each_member(json, |name, value| {
        if name == wanted {
            found = Some(value);
        }
    })
    .ok()?;
    found
}

struct Members<F>(F);

/// Borrows the name unless it contains escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a, F: FnMut(Cow<'a, str>, &'a str)> Visitor<'a> for Members<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some((Name(name), value)) = map.next_entry::<_, &RawValue>()? {
            (self.0)(name, value.get());
        }
        Ok(())
    }
}
