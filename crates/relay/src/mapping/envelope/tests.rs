//! Tests each body format with each type of payload.

use super::*;
use crate::mapping::{Mapped, Mapping, Settings, UnmappableRow};
use crate::outbox::{ColumnRef, Columns, Layout, RelationName};
use crate::pgoutput::{Lsn, Position, Value};

const POSITION: Position = Position { commit_lsn: Lsn(1), index: 0 };
const COLUMNS: [&str; 8] = [
    "id",
    "aggregate_type",
    "aggregate_id",
    "event_type",
    "payload",
    "occurred_at",
    "tenant",
    "content_type",
];

fn try_map(
    format: Format,
    extras: &[&str],
    payload: (ColumnType, Value<'_>),
    tenant: (ColumnType, Value<'_>),
    content_type: Value<'_>,
) -> Result<Mapped, UnmappableRow> {
    let extras: Vec<Extra> = extras.iter().map(|extra| extra.parse().unwrap()).collect();
    let place = |name: &str| ColumnRef {
        name: name.into(),
        index: COLUMNS.iter().position(|column| *column == name),
        kind: match name {
            "payload" => payload.0,
            "tenant" => tenant.0,
            _ => ColumnType::Text,
        },
        default: None,
    };
    let layout = Layout {
        table: RelationName::new("public", "outbox"),
        columns: Columns::default().map(|source| place(&source.column)),
        extras: extras.iter().map(|extra| place(&extra.column)).collect(),
        insert_order: None,
        names: Vec::new(),
        json_paths: Vec::new(),
    };
    let text = |text: &'static str| Value::Text(text.as_bytes());
    let row = [
        text("E-1"),
        text("order"),
        text("42"),
        text("placed"),
        payload.1,
        text("2026-11-29 20:11:38.5+02"),
        tenant.1,
        content_type,
    ];
    let mapping = Mapping::new(Settings { extras, format, ..Settings::default() });
    mapping.map_row(&layout, &row, POSITION, false).result
}

fn map(
    format: Format,
    extras: &[&str],
    payload: (ColumnType, Value<'_>),
    tenant: (ColumnType, Value<'_>),
    content_type: Value<'_>,
) -> Result<Mapped, (Reason, String)> {
    let mapped = try_map(format, extras, payload, tenant, content_type);
    mapped.map_err(|refused| (refused.reason, refused.detail))
}

#[test]
fn a_payload_that_cannot_be_wrapped_is_stored_without_a_content_type() {
    let null = (ColumnType::Text, Value::Null);
    let payload = (ColumnType::Text, Value::Text(b"plain"));
    let template = || Format::Template("{{\"a\":{payload}}}".parse().unwrap());
    let json = Value::Text(b"application/json");
    for format in [Format::Envelope, template()] {
        let Err(refused) = try_map(format, &[], payload, null, json) else {
            panic!("the payload is not JSON")
        };
        assert_eq!(refused.reason, Reason::BadValue);
        assert_eq!(
            (refused.message.body.as_deref(), refused.message.content_type),
            (Some(&b"plain"[..]), None)
        );
    }
}

#[test]
fn a_template_can_hold_the_payload_as_text() {
    let check_as = |content_type: &str, kind, payload, expected: &str| {
        let template = Format::Template("{{\"a\":{payload|json}}}".parse().unwrap());
        let null = (ColumnType::Text, Value::Null);
        let content_type = Value::Text(content_type.as_bytes());
        let mapped = map(template, &[], (kind, payload), null, content_type).unwrap();
        assert_eq!(std::str::from_utf8(mapped.message.body()).unwrap(), expected);
    };
    let check = |kind, payload, expected| check_as("application/json", kind, payload, expected);
    check(ColumnType::Text, Value::Text(b"hello"), r#"{"a":"hello"}"#);
    check(ColumnType::Json, Value::Text(b"{\"b\": 1.0}"), r#"{"a":"{\"b\": 1.0}"}"#);
    check(ColumnType::Bytes, Value::Text(b"\\x7b7d"), r#"{"a":"{}"}"#);
    check_as("image/png", ColumnType::Bytes, Value::Text(b"\\x00ff"), r#"{"a":"AP8="}"#);
    check(ColumnType::Text, Value::Null, r#"{"a":null}"#);
}

#[test]
fn a_row_that_renders_invalid_json_is_rejected() {
    let check = |tenant, expected: Result<&str, Reason>| {
        let template = Format::Template("{{\"a\":{payload},\"b\":{tenant}}}".parse().unwrap());
        let payload = (ColumnType::Text, Value::Text(b"1"));
        let tenant = (ColumnType::Text, Value::Text(tenant));
        let mapped = map(template, &["tenant"], payload, tenant, Value::Text(b"application/json"));
        let body = mapped.as_ref().map(|mapped| std::str::from_utf8(mapped.message.body()).unwrap());
        assert_eq!(body.map_err(|error| error.0), expected);
    };
    check(b"{\"c\": 2}", Ok(r#"{"a":1,"b":{"c": 2}}"#));
    check(b"{c", Err(Reason::BadValue));
    check(b"", Err(Reason::BadValue));
}

fn body_of(
    format: Format,
    payload: (ColumnType, &str),
    tenant: (ColumnType, &str),
    content_type: &str,
) -> String {
    let cell = |text| Value::Text(str::as_bytes(text));
    let content_type = if content_type.is_empty() { Value::Null } else { cell(content_type) };
    let (payload, tenant) = ((payload.0, cell(payload.1)), (tenant.0, cell(tenant.1)));
    let mapped = map(format, &["tenant:envelope:tenant"], payload, tenant, content_type).unwrap();
    String::from_utf8(mapped.message.body().to_vec()).unwrap()
}

const ODD: &str = r#"{ "n":12345678901234567890.123456789, "big": 1E400,"a":1,"a": 2 , "é": null}"#;

#[test]
fn an_envelope_embeds_the_payload_verbatim() {
    let check = |payload, tenant, content_type, expected: &str| {
        let body = body_of(Format::Envelope, payload, tenant, content_type);
        let head = r#"{"messageId":"E-1","type":"placed","occurredAt":"2026-11-29T18:11:38.500000Z","#;
        assert_eq!(body, format!("{head}{expected}}}"));
        serde_json::from_str::<IgnoredAny>(&body).unwrap();
    };
    let acme = (ColumnType::Text, "ac\"me");
    let tenant = r#""tenant":"ac\"me""#;
    check((ColumnType::Json, ODD), acme, "", &format!(r#"{tenant},"payload":{ODD}"#));
    check((ColumnType::Text, "{\n}"), acme, "", &format!(r#"{tenant},"payload":"{{\n}}""#));
    check(
        (ColumnType::Text, "{ }"),
        acme,
        "application/vnd.x+json; v=1",
        &format!(r#"{tenant},"payload":{{ }}"#),
    );
    check((ColumnType::Bytes, "\\x00ff10"), acme, "", &format!(r#"{tenant},"payload":"AP8Q""#));
    check(
        (ColumnType::Bytes, "\\x7b207d"),
        acme,
        "application/json",
        &format!(r#"{tenant},"payload":{{ }}"#),
    );
    check((ColumnType::Int, "7"), (ColumnType::Bool, "t"), "", r#""tenant":true,"payload":7"#);
    check((ColumnType::Bool, "f"), (ColumnType::Int, "-3"), "", r#""tenant":-3,"payload":false"#);
}

#[test]
fn a_json_string_holds_the_payload_as_text() {
    let check = |kind, payload: Value<'_>, expected: &str| {
        let null = (ColumnType::Text, Value::Null);
        let message = map(Format::JsonString, &[], (kind, payload), null, Value::Null).unwrap().message;
        assert_eq!((message.content_type(), message.body()), ("application/json", expected.as_bytes()));
    };
    check(ColumnType::Json, Value::Text(br#"{"n": 1.0, "t": "\n"}"#), r#""{\"n\": 1.0, \"t\": \"\\n\"}""#);
    check(ColumnType::Text, Value::Text("é\n".as_bytes()), r#""é\n""#);
    check(ColumnType::Text, Value::Text(b""), r#""""#);
    check(ColumnType::Bytes, Value::Text(b"\\x00ff"), r#""AP8=""#);
    check(ColumnType::Bytes, Value::Null, "null");
    check(ColumnType::Json, Value::Null, "null");
    check(ColumnType::Json, Value::Text(b"null"), r#""null""#);
}

#[test]
fn an_envelope_accepts_null_and_rejects_invalid_json() {
    let null = (ColumnType::Text, Value::Null);
    let mapped = map(Format::Envelope, &[], null, null, Value::Null).unwrap();
    assert!(mapped.message.body().ends_with(br#""payload":null}"#));
    assert!(mapped.message.headers().any(|header| header == ("payload_null", HeaderValue::Bool(true))));
    let no_json = (ColumnType::Text, Value::Text(b"{secret"));
    let json = Value::Text(b"application/json");
    let no_text = (ColumnType::Bytes, Value::Text(b"\\x22ff22"));
    for payload in [no_json, no_text] {
        let refused = map(Format::Envelope, &[], payload, null, json).unwrap_err();
        let detail = "the column payload is not valid JSON, but its content type is JSON".to_owned();
        assert_eq!(refused, (Reason::BadValue, detail));
    }
}

fn structured() -> Format {
    Format::CloudEventsStructured { source: "/shop/{aggregate_type}/{table}".parse().unwrap() }
}

#[test]
fn a_structured_cloud_event_has_its_attributes_and_data() {
    let head = r#"{"specversion":"1.0","id":"E-1","source":"/shop/order/outbox","type":"placed","subject":"42","time":"2026-11-29T18:11:38.500000Z","#;
    let check = |payload, content_type, expected: &str| {
        let body = body_of(structured(), payload, (ColumnType::Text, "acme"), content_type);
        assert_eq!(body, format!("{head}\"tenant\":\"acme\",{expected}}}"));
    };
    let json = r#""datacontenttype":"application/json","data":"#;
    check((ColumnType::Json, ODD), "", &format!("{json}{ODD}"));
    check((ColumnType::Text, "hi"), "", r#""datacontenttype":"text/plain; charset=utf-8","data":"hi""#);
    check(
        (ColumnType::Bytes, "\\x00ff"),
        "",
        r#""datacontenttype":"application/octet-stream","data_base64":"AP8=""#,
    );
    let null = (ColumnType::Json, Value::Null);
    let mapped = map(structured(), &[], null, null, Value::Null).unwrap();
    assert_eq!(mapped.message.content_type(), "application/cloudevents+json");
    assert_eq!(mapped.message.body(), format!("{}}}", head.trim_end_matches(',')).as_bytes());
}

#[test]
fn a_binary_cloud_event_has_headers_and_the_bare_payload() {
    let format = Format::CloudEventsBinary { source: "/shop".parse().unwrap(), prefix: "ce-".into() };
    let payload = (ColumnType::Json, Value::Text(ODD.as_bytes()));
    let tenant = (ColumnType::Bool, Value::Text(b"f"));
    let mapped = map(format, &["tenant:envelope:vip"], payload, tenant, Value::Null).unwrap();
    let message = mapped.message;
    assert_eq!((message.content_type(), message.body()), ("application/json", ODD.as_bytes()));
    for (name, value) in [
        ("ce-specversion", "1.0"),
        ("ce-id", "E-1"),
        ("ce-source", "/shop"),
        ("ce-type", "placed"),
        ("ce-subject", "42"),
        ("ce-time", "2026-11-29T18:11:38.500000Z"),
        ("ce-vip", "false"),
    ] {
        let header = (name, HeaderValue::Text(value));
        let headers: Vec<_> = message.headers().collect();
        assert!(headers.contains(&header), "{name}: {headers:?}");
    }
}

#[test]
fn empty_attributes_and_control_characters_are_rejected() {
    let payload = (ColumnType::Json, Value::Text(b"{}"));
    for (tenant, wrong) in [("", "is empty"), ("a\tb", "contains a control character")] {
        let cell = (ColumnType::Text, Value::Text(tenant.as_bytes()));
        let refused = map(structured(), &["tenant:envelope:tenant"], payload, cell, Value::Null);
        let detail = format!("the CloudEvents attribute tenant {wrong}");
        assert_eq!(refused.unwrap_err(), (Reason::BadValue, detail));
    }
}

#[test]
fn a_source_is_a_uri_reference() {
    for (text, expected) in [
        ("/a/b?c=%2F#d", "/a/b?c=%2F#d"),
        ("/Ördér x%", "/%C3%96rd%C3%A9r%20x%25"),
        ("%4", "%254"),
        ("<\">", "%3C%22%3E"),
    ] {
        assert_eq!(uri(text), expected);
    }
}
