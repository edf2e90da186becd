//! Tests the mapping with values that the recorded corpus does not contain.

use super::*;
use crate::message::{CONTENT_ENCODING, REPLY_TO};
use crate::outbox::{ColumnRef, Columns};
use crate::pgoutput::Lsn;

const POSITION: Position = Position { commit_lsn: Lsn(1), index: 2 };

/// A table with the required columns and two optional ones.
fn layout(payload: ColumnType) -> Layout {
    let order =
        ["id", "aggregate_type", "aggregate_id", "event_type", "payload", "event_version", "correlation_id"];
    let columns = Columns::default().map(|source| ColumnRef {
        name: source.column.clone(),
        index: order.iter().position(|column| **column == *source.column),
        kind: if &*source.column == "payload" { payload } else { ColumnType::Text },
        default: None,
    });
    let table = RelationName::new("postrider", "outbox");
    Layout {
        table,
        columns,
        extras: Vec::new(),
        insert_order: None,
        names: Vec::new(),
        json_paths: Vec::new(),
    }
}

fn row<'a>(payload: Value<'a>, version: Value<'a>, correlation_id: Value<'a>) -> [Value<'a>; 7] {
    let text = |text: &'static str| Value::Text(text.as_bytes());
    [text("1"), text("order"), text("42"), text("placed"), payload, version, correlation_id]
}

#[test]
fn errors_name_the_column_but_not_its_value() {
    let mapping = Mapping::new(Settings::default());
    let check = |kind, row: [Value<'_>; 7], expected: (Reason, &str)| {
        let refused = mapping.map_row(&layout(kind), &row, POSITION, false).result.unwrap_err();
        assert_eq!((refused.reason, &*refused.detail), expected);
        assert_eq!(refused.aggregate, Some(AggregateKey::new("order", "42")));
    };
    let payload = |payload| row(payload, Value::Null, Value::Null);
    let no_hex = (Reason::BadValue, "the column payload is not printed in hex");
    check(ColumnType::Bytes, payload(Value::Text(b"secret\\000")), no_hex);
    check(ColumnType::Bytes, payload(Value::Text(b"\\x0")), no_hex);
    check(ColumnType::Bytes, payload(Value::Text(b"\\x0g")), no_hex);
    check(ColumnType::Bytes, payload(Value::Text(b"\\x+1")), no_hex);
    let no_text = (Reason::BadValue, "the column payload was not sent as text");
    check(ColumnType::Json, payload(Value::Binary(b"secret")), no_text);
    check(ColumnType::Json, payload(Value::Unchanged), no_text);
    let no_utf8 = (Reason::BadValue, "the column correlation_id is not valid UTF-8");
    check(ColumnType::Json, row(Value::Null, Value::Null, Value::Text(b"\xff")), no_utf8);
    let no_utf8 = (Reason::BadValue, "the column payload is not valid UTF-8");
    check(ColumnType::Json, payload(Value::Text(b"\"secret \xff\"")), no_utf8);
    check(ColumnType::Text, payload(Value::Text(b"secret \xff")), no_utf8);
    let no_integer = (Reason::BadValue, "the column event_version is not a valid 32-bit integer");
    check(ColumnType::Json, row(Value::Null, Value::Text(b"1.0"), Value::Null), no_integer);
    let mut unnamed = payload(Value::Null);
    unnamed[0] = Value::Null;
    check(ColumnType::Json, unnamed, (Reason::NullColumn, "the column id is NULL"));
}

#[test]
fn a_body_is_carried_byte_for_byte() {
    let mapping = Mapping::new(Settings { message_bytes_max: 4, ..Settings::default() });
    let check = |kind, printed: &[u8], expected: Result<&[u8], Reason>| {
        let row = row(Value::Text(printed), Value::Null, Value::Null);
        let body = mapping.map_row(&layout(kind), &row, POSITION, false).result;
        let body = body.as_ref().map(|event| event.message.body());
        assert_eq!(body.map_err(|refused| refused.reason), expected, "{printed:?}");
    };
    check(ColumnType::Text, b"\x01\\x0", Ok(b"\x01\\x0"));
    check(ColumnType::Json, b" {} ", Ok(b" {} "));
    check(ColumnType::Json, b"12345", Err(Reason::MessageTooLarge));
    check(ColumnType::Bytes, b"\\x0aFf5c00", Ok(b"\x0a\xff\x5c\x00"));
    check(ColumnType::Bytes, b"\\x", Ok(b""));
    check(ColumnType::Bytes, b"\\x0102030405", Err(Reason::MessageTooLarge));
}

#[test]
fn a_routing_key_placeholder_requires_a_value() {
    let routing_key = "{aggregate_id}.v{event_version}".parse().unwrap();
    let mapping = Mapping::new(Settings { routing_key, ..Settings::default() });
    let check = |version, expected: Result<&str, (Reason, &str)>| {
        let mut layout = layout(ColumnType::Json);
        if version == Value::Unchanged {
            layout.columns.event_version.index = None;
        }
        let mapped =
            mapping.map_row(&layout, &row(Value::Null, version, Value::Null), POSITION, false).result;
        let key = mapped.as_ref().map(|mapped| mapped.message.routing_key());
        assert_eq!(key.map_err(|refused| (refused.reason, &*refused.detail)), expected);
    };
    check(Value::Text(b"7"), Ok("42.v7"));
    check(Value::Null, Err((Reason::NullColumn, "the column event_version is NULL")));
    check(Value::Unchanged, Err((Reason::MissingColumn, "the table has no column event_version")));
}

#[test]
fn the_quarantine_gets_the_row_id_when_a_template_changes_the_message_id() {
    let shape = Shape { message_id: "{schema}/{id}".parse().unwrap(), ..Shape::default() };
    let mapping = Mapping::new(Settings { shape, ..Settings::default() });
    let map = |version| {
        mapping
            .map_row(&layout(ColumnType::Json), &row(Value::Null, version, Value::Null), POSITION, false)
            .result
    };
    let valid = StoredMessage::from(&map(Value::Null).unwrap().message);
    let unmappable = *map(Value::Text(b"not a number")).unwrap_err().message;
    for stored in [valid, unmappable] {
        assert_eq!((stored.message_id.as_deref(), stored.outbox_id()), (Some("postrider/1"), Some("1")));
        let retried = stored.complete(POSITION, 0).unwrap();
        assert!(retried.headers().all(|(name, _)| !name.starts_with("postrider_")));
    }
}

#[test]
fn reply_to_and_content_encoding_are_optional_short_strings() {
    let map = |entry: Option<&str>, value: Value<'_>| {
        let entry = entry.map(|name| HeaderTemplate {
            name: name.into(),
            kind: HeaderKind::Text,
            value: "{correlation_id}".parse().unwrap(),
        });
        let shape = Shape {
            headers: entry.into_iter().collect(),
            correlation_id: "c".parse().unwrap(),
            ..Shape::default()
        };
        let (mapping, row) =
            (Mapping::new(Settings { shape, ..Settings::default() }), row(Value::Null, Value::Null, value));
        mapping.map_row(&layout(ColumnType::Json), &row, POSITION, false).result.map(|mapped| mapped.message)
    };
    let plain = map(None, Value::Null).unwrap();
    let (longest, too_long) = ("x".repeat(255), "é".repeat(128));
    for (entry, expected) in
        [(REPLY_TO, (Some(&*longest), None)), (CONTENT_ENCODING, (None, Some(&*longest)))]
    {
        for absent in [Value::Null, Value::Text(b"")] {
            assert_eq!(map(Some(entry), absent).unwrap(), plain);
        }
        let message = map(Some(entry), Value::Text(longest.as_bytes())).unwrap();
        assert_eq!((message.reply_to(), message.content_encoding()), expected);
        assert_eq!(message.header_table(), plain.header_table());
        assert_eq!(message.header_frame_bytes(), plain.header_frame_bytes() + 256);
        assert_eq!(StoredMessage::from(&message).complete(POSITION, 0).unwrap(), message);

        for (value, reason) in [(too_long.as_bytes(), Reason::ShortString), (b"\xff", Reason::BadValue)] {
            let refused = map(Some(entry), Value::Text(value)).unwrap_err();
            assert_eq!(refused.reason, reason);
            assert!(refused.message.complete(POSITION, 0).is_err(), "a retry must not drop the property");
        }
    }
}

#[test]
fn large_json_columns_are_not_multiplied_in_memory() {
    let members: Vec<_> = (0..200_000).map(|n| format!("\"h{n}\":1")).collect();
    let many = format!("{{{}}}", members.join(","));
    let one = format!("{{\"h7\":\"{}\"}}", "x".repeat(many.len()));
    let too_large = Some(Reason::HeaderTooLarge);
    for (headers, extra, json, expected) in [
        ("doc", "id", &many, too_large),
        ("doc", "id", &one, too_large),
        ("", "doc:header", &many, too_large),
        ("", "doc->>h7:header:h", &many, None),
    ] {
        let mut settings = Settings { extras: vec![extra.parse().unwrap()], ..Settings::default() };
        settings.columns.headers.column = headers.into();
        let mapping = Mapping::new(settings);
        let event = r#""id": 1, "aggregate_type": "a", "aggregate_id": 1, "event_type": "b", "payload": 1"#;
        let content = format!("{{{event}, \"doc\": {json}, {}}}", members.join(","));
        let mut error = None;
        let used = allocation_counter::measure(|| {
            error = mapping.map_message(content.as_bytes(), POSITION).result.err();
        });
        assert_eq!(error.as_ref().map(|error| error.reason), expected, "{extra}");
        // A rejected column is copied once, into a buffer of twice its size that is then shrunk.
        let limit = if error.is_some() { 7 * json.len() / 2 } else { 64 << 10 };
        assert!(used.bytes_max < limit as u64, "{extra}: {} bytes for {}", used.bytes_max, json.len());
        assert!(error.is_none_or(|error| error.message.row.is_some_and(|row| row.len() > json.len())));
    }
}

const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// Maps an event whose header `traceparent` has the JSON text `header`. `more` are further columns.
fn with_trace_header(header: &str, more: &str) -> Result<Mapped, UnmappableRow> {
    let event = r#""id": 1, "aggregate_type": "a", "aggregate_id": 1, "event_type": "b", "payload": 1"#;
    let content = format!(r#"{{{event}, "headers": {{"traceparent": {header}}}{more}}}"#);
    Mapping::new(Settings::default()).map_message(content.as_bytes(), POSITION).result
}

fn trace_headers(message: &Message) -> Vec<HeaderValue<&str>> {
    message.headers().filter(|(name, _)| *name == TRACEPARENT).map(|(_, value)| value).collect()
}

#[test]
fn a_traceparent_header_counts_if_the_column_has_no_value() {
    for (column, expected, dropped) in [
        ("", TRACE, 0),
        (r#", "traceparent": null"#, TRACE, 0),
        (r#", "traceparent": """#, TRACE, 0),
        (r#", "traceparent": "column""#, "column", 1),
        (r##", "traceparent": "#Tue Jan 05\r\ntracestate=a\r\ntraceparent=column\r\n""##, "column", 1),
        (r##", "traceparent": "#Tue Jan 05\n""##, TRACE, 0),
    ] {
        let mapped = with_trace_header(&format!("{TRACE:?}"), column).unwrap();
        assert_eq!(trace_headers(&mapped.message), [HeaderValue::Text(expected)], "{column}");
        assert_eq!(mapped.dropped_headers.len(), dropped, "{column}");
        assert_eq!(StoredMessage::from(&mapped.message).complete(POSITION, 1).unwrap(), mapped.message);
    }
    let refused = with_trace_header(&format!("{TRACE:?}"), r#", "event_version": "x""#).unwrap_err();
    let retried = refused.message.complete(POSITION, 1).unwrap();
    assert_eq!(trace_headers(&retried), [HeaderValue::Text(TRACE)]);
}

#[test]
fn a_version_or_a_cause_in_the_headers_counts_unless_it_is_copied_or_has_a_column() {
    use HeaderValue::{Int, Text};
    let both = r#""event_version": 2, "causation_id": "h""#;
    let copy = format!(r#"{both}, "postrider_position": "0/1/0", "aggregate_seq": 7"#);
    for (headers, columns, expected) in [
        (both, "", vec![Text("h"), Int(2)]),
        (both, r#", "event_version": 1, "causation_id": null"#, vec![Text("h"), Int(2)]),
        (both, r#", "event_version": 3, "causation_id": "c""#, vec![Int(3), Text("c")]),
        (&*copy, r#", "event_version": 1"#, vec![Int(1)]),
        (r#""event_version": "v2""#, "", vec![Text("v2")]),
        (r#""event_version": 3000000000"#, "", vec![Text("3000000000")]),
        (r#""event_version": null, "causation_id": {}"#, r#", "event_version": 1"#, vec![Int(1)]),
    ] {
        let event = r#""id": 1, "aggregate_type": "a", "aggregate_id": 1, "event_type": "b", "payload": 1"#;
        let content = format!(r#"{{{event}, "headers": {{{headers}}}{columns}}}"#);
        let mapped =
            Mapping::new(Settings::default()).map_message(content.as_bytes(), POSITION).result.unwrap();
        let found = mapped
            .message
            .headers()
            .filter(|(name, _)| [EVENT_VERSION, CAUSATION_ID, AGGREGATE_SEQ].contains(name));
        assert_eq!(found.map(|(_, value)| value).collect::<Vec<_>>(), expected, "{content}");
        assert_eq!(StoredMessage::from(&mapped.message).complete(POSITION, 1).unwrap(), mapped.message);
    }
}

#[test]
fn an_invalid_traceparent_header_is_dropped() {
    let others = ["null", "1", "true", "{}", r#""""#, r#""trace""#, r#""\ud800""#].map(str::to_owned);
    let almost = [
        format!("[{TRACE:?}]"),
        format!(r#""{TRACE}-\u0000""#),
        format!(r#""{TRACE}\n""#),
        format!(r#""{TRACE}-{}""#, "0".repeat(300)),
    ];
    for header in others.iter().chain(&almost) {
        let mapped = with_trace_header(header, "").unwrap();
        assert!(trace_headers(&mapped.message).is_empty(), "{header}");
        assert_eq!(mapped.dropped_headers, [Box::from(TRACEPARENT)], "{header}");
    }
}

#[test]
fn only_copies_of_the_trace_context_make_room_in_the_frame() {
    let header = format!(r#""{TRACE}", "apm-traceparent": "{TRACE}", "context": "in {TRACE}""#);
    let message = with_trace_header(&header, "").unwrap().message;
    let names = |frame_max| {
        let fitted = message.fitted_without_trace(frame_max)?;
        Some(
            [TRACEPARENT, "apm-traceparent", "context"]
                .map(|name| fitted.headers().any(|(found, _)| found == name)),
        )
    };
    // A text header takes six bytes besides its name and its value.
    let [first, second] = [TRACEPARENT, "apm-traceparent"].map(|name| 6 + name.len() + TRACE.len());
    let size = message.header_frame_bytes();
    assert_eq!(names(size - first), Some([false, true, true]));
    assert_eq!(names(size - first - 1), Some([false, false, true]));
    assert_eq!(names(size - first - second - 1), None);
}
