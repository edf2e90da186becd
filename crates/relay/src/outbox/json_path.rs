//! Uses a field of a JSON column as if it were a column, for tables that store the whole event in one
//! document.
//!
//! The syntax is SQL's without the quotes: `Content->Headers->>cap-msg-id` selects text and `Content->Value`
//! selects JSON. `A|B` selects the first alternative that is not NULL. An [`EpochUnit`] suffix converts the
//! result to a timestamp.

use std::borrow::Cow;

use super::column_type::ColumnType;
use super::epoch::EpochUnit;
use crate::message::find_member;
use crate::pgoutput::Value;

const ARROW: &str = "->";
const OR: char = '|';

/// A path into a JSON column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JsonPath {
    /// The column's index in a row.
    column: usize,
    /// Empty for the column itself.
    path: Vec<Box<str>>,
    /// The last operator was `->>`, so a string is unquoted.
    is_text: bool,
    /// The alternative to use if this path yields NULL.
    or: Option<Box<JsonPath>>,
    unit: Option<EpochUnit>,
}

pub(crate) fn is_json_path(name: &str) -> bool {
    name.contains(ARROW)
}

/// The table columns that a configured name refers to.
pub(crate) fn columns_of(name: &str) -> impl Iterator<Item = &str> {
    EpochUnit::split(name).0.split(OR).map(|one| one.split(ARROW).next().unwrap_or_default())
}

impl JsonPath {
    /// Parses `name`. Returns `None` if it is a plain column name or if `index` does not find one of its
    /// columns.
    pub(crate) fn named(name: &str, index: impl Fn(&str) -> Option<usize>) -> Option<JsonPath> {
        let is_plain = EpochUnit::split(name).1.is_none() && !name.contains(OR) && !is_json_path(name);
        if is_plain {
            return None;
        }
        Self::parse_unit(name, |alternatives| Self::parse_alternatives(alternatives, &index))
    }

    /// Parses an optional unit at the end of `text`, and leaves what precedes it to `parse_rest`.
    fn parse_unit(text: &str, parse_rest: impl FnOnce(&str) -> Option<JsonPath>) -> Option<JsonPath> {
        let (rest, unit) = EpochUnit::split(text);
        let path = parse_rest(rest)?;
        Some(if unit.is_some() { JsonPath { unit, is_text: true, ..path } } else { path })
    }

    /// Parses `A|B|…`, unless a column has that name.
    fn parse_alternatives(text: &str, index: &impl Fn(&str) -> Option<usize>) -> Option<JsonPath> {
        match text.split_once(OR) {
            Some((first, others)) if index(text).is_none() => {
                let first = Self::parse_unit(first, |path| Self::parse_path(path, index))?;
                Some(JsonPath { or: Some(Box::new(Self::parse_alternatives(others, index)?)), ..first })
            }
            _ => Self::parse_path(text, index),
        }
    }

    /// Parses a column's name, or `COLUMN->STEP->>STEP`.
    fn parse_path(text: &str, index: &impl Fn(&str) -> Option<usize>) -> Option<JsonPath> {
        if let Some(column) = index(text) {
            return Some(JsonPath { column, path: Vec::new(), is_text: true, or: None, unit: None });
        }
        let (column, steps) = text.split_once(ARROW)?;
        let is_text = text.rfind(ARROW).is_some_and(|last| text[last..].starts_with("->>"));
        let path = steps.split(ARROW).map(|step| step.strip_prefix('>').unwrap_or(step).into());
        Some(JsonPath { column: index(column)?, path: path.collect(), is_text, or: None, unit: None })
    }

    pub(crate) fn kind(&self) -> ColumnType {
        if self.is_text { ColumnType::Text } else { ColumnType::Json }
    }

    /// Returns the selected value, or `None` if it is missing or JSON null.
    pub(crate) fn read<'a>(&self, values: &[Value<'a>]) -> Option<Cow<'a, str>> {
        let text = self.read_own(values).or_else(|| self.or.as_ref()?.read(values))?;
        // A number that is out of range stays as it is, and is then rejected as an invalid timestamp.
        Some(self.unit.and_then(|unit| unit.format(&text)).map_or(text, Cow::Owned))
    }

    /// The first of the path's columns that the source has left out, if any.
    pub(crate) fn omitted<'a>(&self, values: &[Value<'a>]) -> Option<Value<'a>> {
        match values.get(self.column)? {
            value @ Value::Omitted(_) => Some(*value),
            _ => self.or.as_ref().filter(|_| self.read_own(values).is_none())?.omitted(values),
        }
    }

    fn read_own<'a>(&self, values: &[Value<'a>]) -> Option<Cow<'a, str>> {
        let Some(Value::Text(document)) = values.get(self.column) else { return None };
        let document = std::str::from_utf8(document).ok()?;
        if self.path.is_empty() {
            return Some(Cow::Borrowed(document));
        }
        match self.path.iter().try_fold(document, |object, step| find_member(object, step))? {
            "null" => None,
            text if self.is_text && text.starts_with('"') => serde_json::from_str(text).ok().map(Cow::Owned),
            text => Some(Cow::Borrowed(text)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_select_json_fields() {
        let document = br#"{"Headers": {"id": "5\u00e4", "n": 1.50, "none": null}, "Value": {"a":  [1, "x"]}, "s": "\"q\""}"#;
        let values = [Value::Null, Value::Text(document)];
        let check = |name: &str, expected: Option<(&str, ColumnType)>| {
            let path = JsonPath::named(name, |column| (column == "Content").then_some(1));
            let found = path.as_ref().and_then(|path| Some((path.read(&values)?, path.kind())));
            assert_eq!(found.as_ref().map(|(text, kind)| (&**text, *kind)), expected, "{name}");
        };
        check("Content->Headers->>id", Some(("5ä", ColumnType::Text)));
        check("Content->Headers->>n", Some(("1.50", ColumnType::Text)));
        check("Content->Headers->>none", None);
        check("Content->Value", Some((r#"{"a":  [1, "x"]}"#, ColumnType::Json)));
        check("Content->s", Some((r#""\"q\"""#, ColumnType::Json)));
        check("Content->>s", Some((r#""q""#, ColumnType::Text)));
        check("Content->>gone", None);
        check("Content->>s->>t", None);
        check("Other->>s", None);
        check("Content", None);
        check("Content->>gone|Content->>s", Some((r#""q""#, ColumnType::Text)));
        check("Content->Headers->>n|Content->>s", Some(("1.50", ColumnType::Text)));
        check("Content->>s|Other", None);
        assert!(columns_of("Content->>s|id").eq(["Content", "id"]));
    }
}
