use std::collections::BTreeMap;
use std::fmt::Write as _;

use postrider_relay::{EventRow, HeaderValue, Item, Lsn, Mapper, Message, Position};

use super::*;
use crate::{Loaded, Sources, build, preset};

/// The expected message of each preset. Run the test with `UPDATE_GOLDEN=1` to rewrite it.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/presets/messages.txt");

const COLUMNS: [(&str, u32, &str); 11] = [
    ("id", 2950, "5b0c1a9e-7f0e-4f6e-9a54-2f1f3b6f8a11"),
    ("aggregate_type", 25, "order"),
    ("aggregate_id", 25, "42"),
    ("event_type", 25, "Shop.Events.OrderPlaced"),
    ("event_version", 23, "2"),
    ("payload", 114, r#"{"total":  7.50}"#),
    ("headers", 3802, r#"{"tenant": "acme", "priority": 3}"#),
    ("occurred_at", 1184, "2026-11-29 20:11:38.5+00"),
    ("aggregate_seq", 20, "7"),
    ("correlation_id", 25, "checkout/9"),
    ("traceparent", 25, "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
];

fn load(set: &[&str]) -> Result<Loaded, ConfigError> {
    Sources { set: set.iter().map(|set| (*set).to_owned()).collect(), ..Sources::default() }.load()
}

/// Maps the sample row to a message with the given settings.
fn message(set: &[&str]) -> Message {
    insert(set, "outbox", &COLUMNS, 3)
}

/// Maps an insert into a table of the schema `postrider`.
fn insert(set: &[&str], table: &str, columns: &[(&str, u32, &str)], index: u32) -> Message {
    let config = load(set).unwrap_or_else(|error| panic!("{set:?}: {error}")).config;
    let mut mapper = Mapper::new(build::mapping(&config));
    let position = Position { commit_lsn: Lsn(0x16B_3748), index };
    let count = u16::try_from(columns.len()).expect("few columns").to_be_bytes();
    let mut relation = [b"R\0\0\0\x07postrider\0", table.as_bytes(), b"\0d", &count].concat();
    let mut row = [&b"I\0\0\0\x07N"[..], &count].concat();
    for (name, kind, value) in columns {
        relation
            .extend([b"\0", name.as_bytes(), b"\0", &kind.to_be_bytes(), &(-1_i32).to_be_bytes()].concat());
        let length = u32::try_from(value.len()).expect("a short value").to_be_bytes();
        row.extend([b"t", &length[..], value.as_bytes()].concat());
    }
    mapper.map_change(&relation, position).expect("the table is described");
    match mapper.map_change(&row, position) {
        Ok(Item::Event(EventRow { result: Ok(event), .. })) => event.message,
        other => panic!("{set:?}: {other:?}"),
    }
}

fn print(message: &Message) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: &str| {
        writeln!(text, "  {name}: {value}").expect("writing to a String cannot fail");
    };
    line("exchange", &format!("{:?}", message.exchange));
    line("routing key", &format!("{:?}", message.routing_key()));
    for (name, value) in [
        ("content_type", message.content_type()),
        ("correlation_id", message.correlation_id().unwrap_or_default()),
        ("message_id", message.message_id()),
        ("type", message.event_type()),
    ] {
        if !value.is_empty() {
            line(name, value);
        }
    }
    for (name, value) in message.headers() {
        let value = match value {
            HeaderValue::Text(text) => format!("{text:?}"),
            HeaderValue::Bool(value) => value.to_string(),
            HeaderValue::Int(value) => format!("{value} (int)"),
            HeaderValue::Long(value) => format!("{value} (long)"),
            HeaderValue::Timestamp(value) => format!("{value} (timestamp)"),
        };
        line(&format!("header {name}"), &value);
    }
    line("body", std::str::from_utf8(message.body()).expect("JSON"));
    text
}

#[test]
fn message_presets_match_the_golden_file() {
    let mut all = String::new();
    for (name, _) in MESSAGE_PRESETS.1 {
        let message = message(&[&format!("message.preset={name}")]);
        if message.content_type().contains("json") {
            let body: Result<serde_json::Value, _> = serde_json::from_slice(message.body());
            body.unwrap_or_else(|error| panic!("{name}: {error}: {:?}", message.body()));
        }
        writeln!(all, "{name}\n{}", print(&message)).expect("writing to a String cannot fail");
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(GOLDEN, &all).expect("write the messages");
    }
    let golden = std::fs::read_to_string(GOLDEN).expect("read the messages");
    assert!(all == golden, "the messages differ from presets/messages.txt:\n{all}");
}

/// The body stays as it is without a trace, because an inbox may have the fingerprint of that body from an earlier release.
#[test]
fn a_traceparent_header_stands_in_for_the_column_under_every_preset() {
    let [untraced @ .., (_, _, trace)] = COLUMNS;
    let headers = format!(r#"{{"tenant": "acme", "priority": 3, "traceparent": "{trace}"}}"#);
    let traced =
        untraced.map(|(name, kind, value)| (name, kind, if name == "headers" { &*headers } else { value }));
    for name in MESSAGE {
        let set = [&*format!("message.preset={name}")];
        let [untraced, from_header] = [untraced, traced].map(|columns| insert(&set, "outbox", &columns, 3));
        let from_column = message(&set);
        let mut expected: BTreeMap<_, _> = from_column.headers().collect();
        expected.insert("traceparent", HeaderValue::Text(trace));
        assert_eq!(from_header.headers().collect::<BTreeMap<_, _>>(), expected, "{name}");
        assert_eq!(from_header.body(), untraced.body(), "{name}");
    }
}

#[test]
fn an_extra_column_named_traceparent_takes_the_place_of_the_standard_one() {
    let set = ["outbox.traceparent=", "outbox.extra=traceparent", "message.headers=copy={traceparent}"];
    let (_, _, trace) = COLUMNS[10];
    let headers = format!(r#"{{"traceparent": "{trace}"}}"#);
    for (column, expected) in
        [("", vec![("traceparent", trace), ("copy", trace)]), ("own", vec![("copy", "own")])]
    {
        let columns = [&COLUMNS[..6], &[("headers", 3802, &*headers), ("traceparent", 25, column)]].concat();
        let message = insert(&set, "outbox", &columns, 3);
        let found = message.headers().filter(|(name, _)| ["traceparent", "copy"].contains(name));
        let expected: Vec<_> =
            expected.into_iter().map(|(name, text)| (name, HeaderValue::Text(text))).collect();
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_traceparent_header_supplies_no_template_that_could_fail() {
    let set = ["message.headers=number=long:{traceparent|default:0},part={traceparent|after:-}"];
    let headers = format!(r#"{{"traceparent": "{}"}}"#, COLUMNS[10].2);
    let columns = [&COLUMNS[..6], &[("headers", 3802, &*headers)]].concat();
    let message = insert(&set, "outbox", &columns, 3);
    let found: Vec<_> = message.headers().filter(|(name, _)| ["number", "part"].contains(name)).collect();
    assert_eq!(found, [("number", HeaderValue::Long(0))]);
}

/// The inbox reports a `mismatch` if an id arrives again with another body.
#[test]
fn a_replay_has_the_same_id_and_body_under_every_preset() {
    let argument =
        serde_json::json!({"slot": "s", "table": ["postrider", "outbox"], "columns": COLUMNS}).to_string();
    let request = [("id", 20, "1"), ("verb", 25, "replay"), ("argument", 3802, &*argument)];
    for name in MESSAGE {
        let set = [&*format!("message.preset={name}")];
        let (first, again) = (message(&set), insert(&set, "command", &request, 9));
        assert_eq!((first.message_id(), first.body()), (again.message_id(), again.body()), "{name}");
    }
    // The position is the only placeholder that a replay changes.
    for name in OUTBOX {
        let mapping = build::mapping(&load(&[&format!("outbox.preset={name}")]).expect("a preset").config);
        assert!(mapping.templates().all(|(template, _)| !template.uses("position")), "{name}");
    }
}

#[test]
fn user_settings_override_message_presets_which_override_outbox_presets() {
    let shop = ["message.preset=masstransit", "message.type_names=Shop.Events.OrderPlaced=Other.Placed"];
    assert_eq!(&*message(&shop).exchange, "Other:Placed");
    let own = ["message.preset=masstransit", "rabbitmq.exchange=mine"];
    assert_eq!(&*message(&own).exchange, "mine");
    let both = load(&["outbox.preset=debezium", "message.preset=cap"]).expect("load both presets");
    assert_eq!(both.config.rabbitmq.routing_key.to_string(), "{event_type}");
    assert_eq!(both.values["rabbitmq.routing_key"].1.to_string(), "message.preset = cap");
    assert_eq!(both.config.outbox.table, ["public.outbox".parse().expect("a valid name")]);
    let spring = load(&["outbox.preset=eventuate", "message.preset=spring"]).expect("load both presets");
    let plain = load(&["message.preset=spring"]).expect("a preset").config;
    assert_eq!(format!("{:?}", spring.config.message), format!("{:?}", plain.message));
}

#[test]
fn frameworks_page_covers_every_preset_with_valid_examples() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/frameworks.md"))
        .expect("read the page");
    for (key, presets) in KEYS {
        for (name, _) in presets {
            let line = format!("{key} = \"{name}\"");
            assert!(page.contains(&line), "{line}");
        }
    }
    let file = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
    for example in page.split("```toml\n").skip(1) {
        let (example, _) = example.split_once("```").expect("a closing fence");
        std::fs::write(&file, example).expect("write the example");
        let read = Sources { file: Some(file.to_path_buf()), ..Sources::default() }.load();
        assert!(read.is_ok(), "{example}: {read:?}");
    }
}

#[test]
fn preset_is_printed_as_toml() {
    let text = preset::documents("nestjs").expect("a known preset").concat();
    assert!(text.starts_with("# message.preset = \"nestjs\"\n# NestJS"), "{text}");
    let both = preset::documents("debezium").expect("a known preset").concat();
    assert!(both.contains("# outbox.preset = ") && both.contains("# message.preset = "), "{both}");
    let error = preset::documents("nest").expect_err("an unknown preset").to_string();
    assert!(error.starts_with("find the preset \"nest\": there are axon, brighter, cap,"), "{error}");
}

#[test]
fn inconsistent_message_settings_are_rejected() {
    let too_long = format!("message.reply_to={}", "é".repeat(128));
    for (set, expected) in [
        (&["message.format=template"][..], "read message.body: it is empty, and message.format = template"),
        (&["message.headers=a={payload}"], "read message.headers from --set: {payload} is unknown"),
        (&["message.priority=prio"], "read message.priority: expected an integer from 0 to 255"),
        (&[too_long.as_str()], "read message.reply_to: it has 256 bytes"),
        (&["message.reply_to={queue}"], "read message.reply_to from --set: {queue} is unknown"),
        (&["message.content_encoding={zip}"], "read message.content_encoding from --set: {zip} is unknown"),
        (&["outbox.aggregate_id="], "read outbox.aggregate_id from --set: name the column"),
        (&["outbox.ordered=false", "outbox.id="], "use outbox.ordered = false without outbox.id"),
        (&["outbox.ordered=false", "outbox.aggregate_id=a"], "use outbox.ordered = false with outbox.agg"),
        (&["message.id={idd}"], "read message.id from --set: {idd} is unknown"),
        (&["message.type_name={type_name}"], "read message.type_name from --set: {type_name} is unknown"),
        (&["message.preset=masstransit", "rabbitmq.declare=true"], "use rabbitmq.exchange = "),
    ] {
        let error = load(set).expect_err("invalid settings").to_string();
        assert!(error.starts_with(expected), "{set:?}: {error}");
    }
}
