//! Copies extra columns into message headers.

use crate::message::{FirstError, HeaderValue, Headers, MappingError, check_header_size};
use crate::outbox::{Cell, ColumnType, Extra, ExtraPlace, Row};

/// Adds the headers, replacing row headers of the same name. Continues after an error and returns the first
/// one.
pub(super) fn add(extras: &[Extra], row: &Row<'_>, headers: &mut Headers) -> Result<(), MappingError> {
    let mut first = FirstError::default();
    for (number, extra) in extras.iter().enumerate() {
        let cell = row.extra(number);
        let result = match &extra.place {
            _ if !cell.is_present() && extra.required => Err(cell.null()),
            ExtraPlace::Header(_) => value(cell),
            ExtraPlace::Envelope(_) | ExtraPlace::Template => Ok(None),
        };
        if let (Some(value), ExtraPlace::Header(name)) = (first.take(result), &extra.place) {
            headers.all.set(name, value);
        }
    }
    first.finish()
}

/// Integers and booleans keep their type, other values become text, and NULL is `None`.
fn value(cell: Cell<'_>) -> Result<Option<HeaderValue<&str>>, MappingError> {
    let Some(text) = cell.text()? else { return Ok(None) };
    check_header_size(text.len())?;
    Ok(Some(match cell.kind {
        ColumnType::Int => {
            HeaderValue::Long(text.parse().map_err(|_| cell.bad("is not a valid 64-bit integer"))?)
        }
        ColumnType::Bool => HeaderValue::Bool(text == "t"),
        ColumnType::Json | ColumnType::Bytes | ColumnType::Text => HeaderValue::Text(text),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::{Mapped, Mapping, Settings, TableRoute};
    use crate::message::Reason;
    use crate::outbox::{ColumnRef, Columns, Layout, RelationName, Source};
    use crate::pgoutput::{Lsn, Position, Value};

    const POSITION: Position = Position { commit_lsn: Lsn(0x16B_3748), index: 7 };

    /// A table with Debezium's columns and an extra column `x` of the given type.
    fn layout(settings: &Settings, kind: ColumnType) -> Layout {
        let present = ["id", "aggregatetype", "aggregateid", "type", "payload", "headers", "x"];
        let place = |name: &str, default: Option<&Box<str>>| ColumnRef {
            name: name.into(),
            index: present.iter().position(|column| *column == name),
            kind: if name == "x" { kind } else { ColumnType::Text },
            default: default.cloned(),
        };
        Layout {
            table: RelationName::new("public", "outbox"),
            columns: settings.columns.map(|source| place(&source.column, source.default.as_ref())),
            extras: settings.extras.iter().map(|extra| place(&extra.column, None)).collect(),
            insert_order: None,
            names: Vec::new(),
            json_paths: Vec::new(),
        }
    }

    fn settings(extras: &[&str]) -> Settings {
        Settings {
            columns: Columns {
                aggregate_type: Source::column("aggregatetype"),
                aggregate_id: Source::column("aggregateid"),
                event_type: Source { column: "type".into(), default: Some("changed".into()) },
                ..Columns::default()
            },
            extras: extras.iter().map(|extra| extra.parse().unwrap()).collect(),
            ..Settings::default()
        }
    }

    fn map(
        settings: Settings,
        kind: ColumnType,
        event_type: Value<'_>,
        x: Value<'_>,
    ) -> Result<Mapped, (Reason, String)> {
        let text = |text: &'static str| Value::Text(text.as_bytes());
        let headers = text(r#"{"x-x": "the row's", "y": 1}"#);
        let row = [text("E-1"), text("Order"), text("4.2"), event_type, text("{}"), headers, x];
        let layout = layout(&settings, kind);
        let mut mapping = Mapping::new(settings);
        mapping.set_server_identity("77", 3);
        mapping
            .map_row(&layout, &row, POSITION, false)
            .result
            .map_err(|refused| (refused.reason, refused.detail))
    }

    const PLACED: Value<'_> = Value::Text(b"placed");

    #[test]
    fn a_column_becomes_a_header_of_its_type() {
        let check = |kind, x, expected: Option<HeaderValue>| {
            let message = map(settings(&["x:header:x-x"]), kind, PLACED, x).unwrap().message;
            let found: Vec<_> = message.headers().filter(|(name, _)| *name == "x-x").collect();
            let expected = expected.unwrap_or(HeaderValue::Text("the row's".into()));
            assert_eq!(found, [("x-x", expected.borrowed())], "{kind:?} {x:?}");
        };
        let text = |text: &str| Some(HeaderValue::Text(text.into()));
        check(ColumnType::Int, Value::Text(b"-9223372036854775808"), Some(HeaderValue::Long(i64::MIN)));
        check(ColumnType::Bool, Value::Text(b"t"), Some(HeaderValue::Bool(true)));
        check(ColumnType::Bool, Value::Text(b"f"), Some(HeaderValue::Bool(false)));
        check(ColumnType::Text, Value::Text(b"1E400"), text("1E400"));
        check(ColumnType::Text, Value::Text(b""), text(""));
        check(ColumnType::Json, Value::Text(b"null"), text("null"));
        check(ColumnType::Json, Value::Text(b" { } "), text(" { } "));
        check(ColumnType::Bytes, Value::Text(b"\\x00"), text("\\x00"));
        check(ColumnType::Text, Value::Text("😀\u{10FFFF}".as_bytes()), text("😀\u{10FFFF}"));
        check(ColumnType::Text, Value::Null, None);
    }

    #[test]
    fn a_missing_extra_column_is_an_error_unless_optional() {
        let refused = map(settings(&["tenant:header"]), ColumnType::Text, PLACED, Value::Null).unwrap_err();
        assert_eq!(refused, (Reason::MissingColumn, "the table has no column tenant".to_owned()));
        map(settings(&["tenant?:header"]), ColumnType::Text, PLACED, Value::Null).unwrap();
        let mut required = settings(&["tenant:header", "x?"]);
        required.columns.id.column = "".into();
        assert_eq!(required.required_columns(), ["aggregateid", "aggregatetype", "payload", "tenant"]);
    }

    #[test]
    fn filters_on_one_column_are_alternatives() {
        for (x, expected) in [("new", true), ("claimed", true), ("sent", false)] {
            let mut settings = settings(&["x", "x"]);
            settings.only = vec![(0, "new".into()), (1, "claimed".into())];
            let layout = layout(&settings, ColumnType::Text);
            let row = ["E-1", "Order", "1", "placed", "{}", "", x].map(|text| Value::Text(text.as_bytes()));
            assert_eq!(Mapping::new(settings).matches_filters(&layout, &row), expected, "{x}");
        }
    }

    #[test]
    fn filters_match_equal_values_and_missing_columns() {
        let check = |column: &str, kind, x: &'static str, wanted: &str, expected: bool| {
            let mut settings = settings(&[column]);
            settings.only = vec![(0, wanted.into())];
            let layout = layout(&settings, kind);
            let row = ["E-1", "Order", "1", "placed", "{}", "", x].map(|text| Value::Text(text.as_bytes()));
            assert_eq!(
                Mapping::new(settings).matches_filters(&layout, &row),
                expected,
                "{column} {x:?} {wanted:?}"
            );
        };
        check("x", ColumnType::Text, "new", "new", true);
        check("x", ColumnType::Text, "new", "News", false);
        check("x", ColumnType::Text, "new  ", "new", true);
        check("x", ColumnType::Bool, "t", "true", true);
        check("x", ColumnType::Bool, "f", "true", false);
        check("x", ColumnType::Bool, "f", "F", true);
        // If the filter column was dropped or renamed, the row must reach the quarantine.
        check("gone", ColumnType::Text, "", "new", true);
    }

    #[test]
    fn an_unmappable_row_keeps_its_valid_headers() {
        let mut settings = settings(&["tenant:header", "x:header:x-x"]);
        settings.columns.event_version = Source::column("type");
        let layout = layout(&settings, ColumnType::Text);
        let row: [&[u8]; 7] = [b"E-1", b"Order", b"1", b"placed", b"{}", b"{}", b"here"];
        let refused = Mapping::new(settings)
            .map_row(&layout, &row.map(Value::Text), POSITION, false)
            .result
            .unwrap_err();
        assert_eq!(refused.reason, Reason::BadValue);
        let names: Vec<_> = refused.message.headers.iter().map(|(name, _)| &**name).collect();
        assert_eq!(names, ["aggregate_type", "aggregate_id", "x-x"]);
    }

    #[test]
    fn a_renamed_optional_column_is_required() {
        let mut settings = settings(&[]);
        settings.columns.routing_key = Source::column("route_key");
        assert!(settings.required_columns().contains(&"route_key"));
        let refused = map(settings, ColumnType::Text, PLACED, Value::Null).unwrap_err();
        assert_eq!(refused, (Reason::MissingColumn, "the table has no column route_key".to_owned()));

        let mut of_messages = Settings { message_prefix: Some("shop".into()), ..Settings::default() };
        of_messages.columns.routing_key = Source::column("route_key");
        let content =
            br#"{"aggregate_type": "order", "aggregate_id": "1", "event_type": "placed", "payload": 1}"#;
        let mapped = Mapping::new(of_messages).map_message(content, POSITION).result.unwrap();
        assert_eq!(mapped.message.routing_key(), "order.placed");
    }

    #[test]
    fn defaults_replace_null_and_ids_are_generated() {
        let mut settings = settings(&[]);
        settings.columns.id.column = "".into();
        let message = map(settings, ColumnType::Text, Value::Null, Value::Null).unwrap().message;
        assert_eq!((message.event_type(), message.message_id()), ("changed", "77/3/0/16B3748/7"));
    }

    #[test]
    fn routes_are_made_from_any_mapped_column() {
        let check = |exchange: &str, key: &str, own: Option<&str>, expected: Result<(&str, &str), &str>| {
            let mut settings = settings(&["x"]);
            settings.exchange = exchange.parse().unwrap();
            settings.routing_key = key.parse().unwrap();
            settings.routes = own
                .map(|own| TableRoute {
                    table: RelationName::new("public", "outbox"),
                    exchange: None,
                    routing_key: Some(own.parse().unwrap()),
                })
                .into_iter()
                .collect();
            let mapped = map(settings, ColumnType::Text, PLACED, Value::Null);
            let route =
                mapped.as_ref().map(|mapped| (&*mapped.message.exchange, mapped.message.routing_key()));
            assert_eq!(route.map_err(|(_, detail)| &**detail), expected, "{exchange} {key}");
        };
        check(
            "shop",
            "{aggregate_type|lower}.{aggregate_id|escape}.{event_type}",
            None,
            Ok(("shop", "order.4%2E2.placed")),
        );
        check("{schema}-{table}", "{x|default:none}.{id}", None, Ok(("public-outbox", "none.E-1")));
        check("shop", "{x}", None, Err("the column x is NULL"));
        check("shop", "a", Some("{event_type}.own"), Ok(("shop", "placed.own")));
        let long = "a".repeat(250) + "{event_type}";
        check("shop", &long, None, Err("the routing key has 256 bytes, the limit is 255"));
    }
}
