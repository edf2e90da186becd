//! Mapping of custom table layouts, column types, envelopes, per-table routes and logical messages.

use anyhow::{Context as _, Result, ensure};
use serde_json::value::RawValue;
use testenv::Scope;
use testenv::consumer::Value;

use crate::support::{LIMIT, TestEnv, expect};

/// Uses the basic outbox table from Debezium's documentation.
#[tokio::test]
async fn debezium_preset_maps_the_standard_table() -> Result<()> {
    let table =
        "create table public.outbox (id uuid not null primary key, aggregatetype varchar(255) not null,
        aggregateid varchar(255) not null, type varchar(255) not null, payload jsonb)";
    let env = TestEnv::with_tables("preset debezium", table, &[("outbox.preset", "debezium")]).await?;
    let mut relay = env.start_relay().await?;
    let id = "406c07f3-26f0-4eea-a50c-109940064b8f";
    let insert = format!(
        "begin; insert into public.outbox values
           ('{id}', 'Order', '1', 'OrderCreated', '{{\"id\": 1, \"lineItems\": [{{\"item\": \"Debezium in Action\"}}]}}');
         delete from public.outbox; commit"
    );
    env.execute(&insert).await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (id, "outbox.event.Order"));
    assert_eq!(delivery.properties.message_type.as_deref(), Some("OrderCreated"));
    assert_eq!(delivery.body, br#"{"id": 1, "lineItems": [{"item": "Debezium in Action"}]}"#);
    let header = |name: &str| delivery.text(name);
    assert_eq!(
        (header("id"), header("aggregate_type"), header("aggregate_id")),
        (Some(id), Some("Order"), Some("1"))
    );
    relay.expect_drain().await
}

/// Uses the minimal table for Debezium's event router, and the body format of its JSON converter.
#[tokio::test]
async fn debezium_preset_works_without_a_type_column_and_with_json_string_bodies() -> Result<()> {
    let table = "create table public.outbox (id uuid primary key, aggregatetype text, aggregateid text, payload jsonb)";
    let settings = [("outbox.preset", "debezium"), ("message.format", "json-string")];
    let env = TestEnv::with_tables("preset debezium bare", table, &settings).await?;
    let mut relay = env.start_relay().await?;
    env.execute(r#"insert into public.outbox values (gen_random_uuid(), 'Order', '1', '{"id": 1}')"#).await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.body, br#""{\"id\": 1}""#);
    assert_eq!(delivery.properties.message_type, None);
    relay.expect_drain().await
}

/// Column types and SQL literals. Integers and booleans keep their type in a header, and the rest become
/// text.
pub(crate) const TYPES: [(&str, &str); 35] = [
    ("smallint", "'-32768'"),
    ("integer", "'2147483647'"),
    ("bigint", "'-9223372036854775808'"),
    ("boolean", "'true'"),
    ("boolean", "'false'"),
    ("numeric", "'12345678901234567890.1234567890'"),
    ("numeric", "'NaN'"),
    ("real", "'1e-7'"),
    ("double precision", "'-Infinity'"),
    ("text", "''"),
    ("text", "'null'"),
    ("text", "E'\\u0001 \\U0001F600 \\U0010FFFF'"),
    ("varchar(9)", "'ÄÖÜ'"),
    ("char(4)", "'a'"),
    ("name", "'n'"),
    ("uuid", "'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11'"),
    ("json", "' { \"a\" : 1E400, \"a\":2 } '"),
    ("jsonb", "'{\"b\": 1.0, \"a\": []}'"),
    ("bytea", "'\\x00ff5c'"),
    ("timestamptz", "'2026-02-28 23:59:59.999999-11:30'"),
    ("timestamptz", "'infinity'"),
    ("timestamptz", "'0044-03-15 12:00:00 BC'"),
    ("timestamptz", "'12026-01-01'"),
    ("timestamp", "'2026-01-01 01:02:03'"),
    ("date", "'-infinity'"),
    ("time", "'24:00'"),
    ("interval", "'1 mon -2 days 00:00:00.5'"),
    ("integer[]", "'{1,NULL,3}'"),
    ("text[]", "array['a,b', '\"', NULL, '']"),
    ("shape_mood", "'so so'"),
    ("shape_amount", "'7'"),
    ("shape_pair", "row(1, 'x,y')::shape_pair"),
    ("inet", "'::1/128'"),
    ("money", "'12.30'"),
    ("regproc", "'now'"),
];

/// The table `public.typed` with a column of each type, and the value of `outbox.extra` that makes each a header.
pub(crate) fn typed() -> (String, String) {
    let types = "create type shape_mood as enum ('so so'); create domain shape_amount as integer;
        create type shape_pair as (a integer, b text)";
    let numbered = || TYPES.iter().map(|(kind, _)| kind).enumerate();
    let columns: Vec<_> = numbered().map(|(number, kind)| format!(", c{number} {kind}")).collect();
    let columns = columns.concat();
    let extra: Vec<_> = numbered().map(|(number, _)| format!("c{number}:header:h{number}")).collect();
    let table = format!(
        "{types}; create table public.typed (id bigint primary key, kind shape_mood, number shape_amount,
           event_type text, payload json{columns})"
    );
    (table, extra.join(","))
}

#[tokio::test]
async fn columns_of_any_type_become_headers() -> Result<()> {
    let (table, extra) = typed();
    let settings = [
        ("outbox.table", "public.typed"),
        ("outbox.aggregate_type", "kind"),
        ("outbox.aggregate_id", "number"),
        ("outbox.extra", &extra),
        ("rabbitmq.routing_key", "{kind|default:x}.{aggregate_id}"),
    ];
    // A mapped column is referred to by its role (`aggregate_type`) and not by its name (`kind`).
    let wrong = configuration_error(&settings).await?;
    assert!(wrong.contains("{kind} is unknown"), "{wrong}");
    let settings = [&settings[..4], &[("rabbitmq.routing_key", "{aggregate_type}.{aggregate_id}")]].concat();
    let env = TestEnv::with_tables("shape types", &table, &settings).await?;
    let mut relay = env.start_relay().await?;

    let payload = r#" { "n": 12345678901234567890.123456789, "e":1E400, "a":1, "a" : 2 }"#;
    let values: Vec<_> = TYPES.iter().map(|(kind, value)| format!("{value}::{kind}")).collect();
    let values = values.join(",");
    env.execute(&format!("insert into typed values (1, 'so so', 42, 'all', '{payload}', {values})")).await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.body, payload.as_bytes());
    assert_eq!((delivery.message_id(), &*delivery.routing_key), ("1", "so so.42"));
    env.execute("set timezone = 'UTC0'; set extra_float_digits = 1; set lc_monetary = 'C'").await?;
    for (number, (kind, value)) in TYPES.iter().enumerate() {
        let printed = env.text(&format!("select format('%s', c{number}) from typed")).await?;
        let printed = match *kind {
            "jsonb" | "json" | "char(4)" => {
                env.text(&format!("select c{number}::text || '' from typed")).await?
            }
            _ => printed,
        };
        let expected = match *kind {
            "smallint" | "integer" | "bigint" | "shape_amount" => Value::Long(printed.parse()?),
            "boolean" => Value::Bool(printed == "t"),
            "char(4)" => Value::Text("a   ".to_owned()),
            _ => Value::Text(printed),
        };
        assert_eq!(delivery.headers.get(&format!("h{number}")), Some(&expected), "{kind} {value}");
    }

    // A NULL of any type produces no header.
    env.execute("insert into typed (id, kind, number, event_type) values (2, 'so so', 42, 'none')").await?;
    let delivery = env.next_message().await?;
    let of_columns = |name: &&String| name.starts_with('h') && name[1..].parse::<u8>().is_ok();
    assert_eq!(delivery.headers.keys().filter(of_columns).count(), 0, "{:?}", delivery.headers);
    relay.expect_drain().await
}

/// Returns the error message for an invalid configuration.
async fn configuration_error(settings: &[(&str, &str)]) -> Result<String> {
    let env = TestEnv::uninitialized(Scope::shared("shape error").await?).await?;
    let mut program = env.admin.clone();
    for (key, value) in settings {
        program = program.set(key, value);
    }
    let (_, stderr) = expect(&program, "config", 2).await?;
    Ok(stderr)
}

#[tokio::test]
async fn each_table_can_have_its_own_route() -> Result<()> {
    let tables = ["public.a_outbox", "public.b_outbox"];
    let create = tables.map(|table| {
        format!(
            "create table {table} (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
               payload json, tenant text);"
        )
    });
    let list = tables.join(",");
    let settings = [
        ("outbox.table", &*list),
        ("outbox.defaults", "event_type=changed"),
        ("outbox.extra", "tenant:header:x-tenant"),
        ("rabbitmq.routing_key", "{tenant|default:none|upper}.{aggregate_type|escape}.{event_type}"),
        ("rabbitmq.routes", "public.b_outbox - {table}.{aggregate_id}"),
    ];
    let env = TestEnv::with_tables("shape tables", &create.concat(), &settings).await?;
    let mut relay = env.start_relay().await?;
    for (table, tenant, expected) in [
        (tables[0], "'acme'", "ACME.a%2Eb.changed"),
        (tables[0], "null", "NONE.a%2Eb.changed"),
        (tables[1], "'acme'", "b_outbox.7"),
    ] {
        let insert = format!(
            "insert into {table} (aggregate_type, aggregate_id, payload, tenant) values ('a.b', '7', '1', {tenant})"
        );
        env.execute(&insert).await?;
        let delivery = env.next_message().await?;
        assert_eq!(
            (&*delivery.routing_key, delivery.text("x-tenant").is_some()),
            (expected, tenant != "null")
        );
        assert_eq!(delivery.properties.message_type.as_deref(), Some("changed"));
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn logical_message_with_the_configured_prefix_is_an_event() -> Result<()> {
    let env =
        TestEnv::with_tables("shape messages", "select 1", &[("outbox.message_prefix", "outbox")]).await?;
    let mut relay = env.start_relay().await?;
    let emit = |transactional: bool, prefix: &str, content: &str| {
        format!("select pg_logical_emit_message({transactional}, '{prefix}', '{content}');")
    };
    let event = |number: u32| {
        format!(
            r#"{{"aggregate_type": "order", "aggregate_id": "1", "event_type": "placed", "payload": {{ "n":  {number} }}}}"#
        )
    };
    let script = [
        "begin;".to_owned(),
        emit(true, "outbox", &event(1)),
        emit(true, "other", &event(2)),
        emit(false, "outbox", &event(3)),
        "savepoint s;".to_owned(),
        emit(true, "outbox", &event(4)),
        "rollback to s;".to_owned(),
        emit(true, "outbox", &event(5)),
        "commit;".to_owned(),
    ];
    env.execute(&script.concat()).await?;
    let mut ids = Vec::new();
    for (number, index) in [(1, 0), (5, 1)] {
        let delivery = env.next_message().await?;
        assert_eq!(String::from_utf8(delivery.body.clone())?, format!("{{ \"n\":  {number} }}"));
        let position = delivery.text("postrider_position").context("find the position")?;
        assert_eq!(delivery.position().map(|position| position.index), Some(index));
        let system = "select system_identifier::text || '/' || timeline_id
            from pg_control_system(), pg_control_checkpoint()";
        assert_eq!(delivery.message_id(), format!("{}/{position}", env.text(system).await?));
        ids.push(delivery.message_id().to_owned());
    }
    assert_ne!(ids[0], ids[1]);
    // A malformed message is quarantined and does not block later ones.
    env.execute(&emit(true, "outbox", "no json")).await?;
    env.execute(&emit(true, "outbox", &event(6))).await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.body, b"{ \"n\":  6 }");
    relay.wait_log("the logical message is not a JSON object", LIMIT).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn envelopes_preserve_the_payload_bytes() -> Result<()> {
    let payload = r#"{"n":1.10, "e": 1E400,"a":1, "a":2}"#;
    let written = format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, correlation_id, traceparent)
         values ('order', '42', 'placed', '{payload}', 'C-1', '00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01')"
    );
    for (format, content_type, member) in [
        ("envelope", "application/json", "payload"),
        ("cloudevents-structured", "application/cloudevents+json", "data"),
        ("cloudevents-binary", "application/json", ""),
    ] {
        let env = TestEnv::with_tables(&format!("shape {format}"), "select 1", &[("message.format", format)])
            .await?;
        let mut relay = env.start_relay().await?;
        env.execute(&written).await?;
        let delivery = env.next_message().await?;
        assert_eq!(delivery.properties.content_type.as_deref(), Some(content_type));
        if member.is_empty() {
            assert_eq!(delivery.body, payload.as_bytes());
            let attributes = ["specversion", "id", "source", "type", "subject", "traceparent"]
                .map(|name| delivery.text(&format!("ce-{name}")).unwrap_or_default());
            let id = delivery.message_id();
            let trace = delivery.text("traceparent").context("find the trace")?;
            assert_eq!(attributes, ["1.0", id, "/postrider/order", "placed", "42", trace]);
        } else {
            let body: std::collections::HashMap<String, &RawValue> = serde_json::from_slice(&delivery.body)?;
            assert_eq!(body[member].get(), payload, "{format}");
        }
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn guid_preset_rejects_numeric_ids_and_both_suggested_fixes_work() -> Result<()> {
    let table =
        "create table public.outbox (id bigint primary key, event_id uuid not null default gen_random_uuid(),
        aggregate_type text, aggregate_id text, event_type text, payload jsonb)";
    let settings = [("message.preset", "masstransit"), ("outbox.table", "public.outbox")];
    let mut env = TestEnv::with_tables("preset guids", table, &settings).await?;
    let refused = env.program.clone();
    for command in ["run", "doctor"] {
        let (stdout, stderr) = expect(&refused, command, 1).await?;
        let output = format!("{stdout}{stderr}");
        for part in
            ["\"id\" of the table public.outbox holds numbers", "message.id = \"{id|uuid}\"", "outbox.id"]
        {
            ensure!(output.contains(part), "expected {part} in what {command} says: {output}");
        }
    }
    for (way, (key, value)) in
        [("message.id", "{id|uuid}"), ("outbox.id", "event_id")].into_iter().enumerate()
    {
        env.program = refused.clone().set(key, value);
        let mut relay = env.start_relay().await?;
        let insert = "insert into public.outbox (id, aggregate_type, aggregate_id, event_type, payload)";
        env.execute(&format!("{insert} values ({way}, 'order', '1', 'placed', '{{}}')")).await?;
        let delivery = env.next_message().await?;
        let id = delivery.message_id();
        ensure!(id.len() == 36 && id != "0", "expected a GUID: {id}");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn missing_column_is_fatal_only_at_startup() -> Result<()> {
    let env = TestEnv::new("shape columns").await?;
    env.execute("alter table postrider.outbox rename column event_type to kind").await?;
    let (_, stderr) = expect(&env.program, "run", 1).await?;
    assert!(stderr.contains("has no column \"event_type\""), "{}", stderr);
    assert!(stderr.contains("outbox.defaults"), "{}", stderr);
    env.execute("alter table postrider.outbox rename column kind to event_type").await?;

    let mut relay = env.start_relay().await?;
    env.execute("alter table postrider.outbox rename column event_type to kind").await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, kind) values ('a', '1', 'placed')",
    )
    .await?;
    relay.wait_log("missing_column", LIMIT).await?;
    env.execute("alter table postrider.outbox rename column kind to event_type").await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}
