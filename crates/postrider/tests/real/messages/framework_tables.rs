//! `outbox.preset` maps the outbox tables of other frameworks, with rows in the format their producers write.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use testenv::Scope;
use testenv::consumer::{Delivery, Queue, QueueKind, Value};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect};

/// A framework's table.
struct Case {
    preset: &'static str,
    settings: &'static [(&'static str, &'static str)],
    /// The exchange that the framework's consumers bind to.
    exchange: &'static str,
    table: &'static str,
    rows: &'static str,
    /// The expected message, formatted by [`print`].
    messages: &'static str,
    /// The number of rows that are scheduled for later delivery.
    scheduled: i64,
}

/// The tables follow each framework's DDL, without the columns that do not affect the message.
const CASES: [Case; 9] = [
    Case {
        preset: "axon",
        settings: &[("message.preset", "axon")],
        exchange: "postrider",
        table: "create table domainevententry (globalindex bigserial primary key, aggregateidentifier varchar(255) not null,
            sequencenumber bigint not null, type varchar(255), eventidentifier varchar(255) not null unique,
            metadata bytea, payload bytea not null, payloadrevision varchar(255), payloadtype varchar(255) not null,
            timestamp varchar(255) not null)",
        rows: r#"insert into domainevententry (aggregateidentifier, sequencenumber, type, eventidentifier, metadata, payload,
              payloadtype, timestamp)
            values ('42', 0, 'Order', 'e-1', '{}', '{"total":1}', 'shop.OrderPlaced', '2026-11-29T20:11:38.123Z')"#,
        messages: r#""postrider" "shop" id e-1 type shop.OrderPlaced content application/octet-stream
aggregate_id: 42
aggregate_seq: Long(0)
aggregate_type: Order
axon-message-aggregate-id: 42
axon-message-aggregate-seq: Long(0)
axon-message-aggregate-type: Order
axon-message-id: e-1
axon-message-timestamp: 2026-11-29T20:11:38.123000Z
axon-message-type: shop.OrderPlaced
occurred_at: 2026-11-29T20:11:38.123000Z
{"total":1}"#,
        scheduled: 0,
    },
    Case {
        preset: "brighter",
        settings: &[],
        exchange: "postrider",
        table: "create table outbox (id bigserial primary key, messageid varchar(255) unique not null, topic varchar(255),
            messagetype varchar(32), timestamp timestamptz, correlationid varchar(255), replyto varchar(255),
            contenttype varchar(128), partitionkey varchar(128), dispatched timestamptz, headerbag text, body text,
            source varchar(255), type varchar(255), dataschema varchar(255), subject varchar(255), traceparent varchar(255),
            tracestate varchar(255), baggage text)",
        rows: r#"insert into outbox (messageid, topic, messagetype, timestamp, correlationid, contenttype, headerbag, body,
              type, subject, traceparent)
            values ('m-1', 'order.placed', 'MT_EVENT', '2026-11-29 20:11:38+00', 'c-1', 'application/json', '{"tenant":"acme"}',
              '{"total":1}', 'shop.placed', 's-1', '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01');
            update outbox set dispatched = now()"#,
        messages: r#""postrider" "order.placed" id m-1 content application/json correlation c-1
CorrelationId: c-1
MessageType: MT_EVENT
Topic: order.placed
aggregate_id: m-1
aggregate_type: order.placed
cloudEvents_id: m-1
cloudEvents_subject: s-1
cloudEvents_time: 2026-11-29T20:11:38.000000Z
cloudEvents_traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01
cloudEvents_type: shop.placed
occurred_at: 2026-11-29T20:11:38.000000Z
tenant: acme
{"total":1}"#,
        scheduled: 0,
    },
    Case {
        preset: "cap",
        settings: &[],
        exchange: "cap.default.router",
        table: r#"create schema cap; create table cap.published ("Id" bigint primary key, "Version" varchar(20) not null,
            "Name" varchar(200) not null, "Content" text, "Retries" int not null, "Added" timestamp not null,
            "ExpiresAt" timestamp, "StatusName" varchar(50) not null)"#,
        rows: r#"insert into cap.published values
              (1234567890123456789, 'v1', 'order.placed', '{"Headers":{"cap-callback-name":null,"cap-msg-id":"1234567890123456789","cap-corr-id":"1234567890123456789","cap-corr-seq":"0","cap-msg-name":"order.placed","cap-msg-type":"OrderPlaced","cap-senttime":"11/29/2026 20:11:38"},"Value":{"total": 1.50}}', 0, now(), null, 'Scheduled'),
              (1234567890123456790, 'v1', 'order.reminded', '{"Headers":{"cap-msg-id":"1234567890123456790","cap-msg-name":"order.reminded","cap-delaytime":"00:05:00"},"Value":{}}', 0, now(), null, 'Scheduled'),
              (1234567890123456791, 'v1', 'order.broken', 'no document', 0, now(), null, 'Scheduled');
            update cap.published set "StatusName" = 'Succeeded'"#,
        messages: r#""cap.default.router" "order.placed" id 1234567890123456789 type order.placed content application/json correlation 1234567890123456789
aggregate_id: 1234567890123456789
aggregate_type: cap
cap-corr-id: 1234567890123456789
cap-corr-seq: 0
cap-msg-id: 1234567890123456789
cap-msg-name: order.placed
cap-msg-type: OrderPlaced
cap-senttime: 11/29/2026 20:11:38
{"total": 1.50}"#,
        scheduled: 1,
    },
    // The table of Debezium's Quarkus extension, which deletes each row in the inserting transaction.
    Case {
        preset: "debezium",
        settings: &[
            ("outbox.table", "public.outboxevent"),
            ("outbox.occurred_at", "timestamp"),
            ("outbox.defaults", "content_type=application/json"),
        ],
        exchange: "postrider",
        table: "create table outboxevent (id uuid primary key, aggregatetype varchar(255) not null,
            aggregateid varchar(255) not null, type varchar(255) not null, timestamp timestamptz not null,
            payload varchar(8000), tracingspancontext varchar(256))",
        rows: r#"insert into outboxevent values ('22222222-2222-2222-2222-222222222222', 'Order', '42', 'OrderPlaced',
              '2026-11-29 20:11:38+00', '{"total":1}', null);
            delete from outboxevent"#,
        messages: r#""postrider" "outbox.event.Order" id 22222222-2222-2222-2222-222222222222 type OrderPlaced content application/json
aggregate_id: 42
aggregate_type: Order
id: 22222222-2222-2222-2222-222222222222
occurred_at: 2026-11-29T20:11:38.000000Z
{"total":1}"#,
        scheduled: 0,
    },
    Case {
        preset: "eventuate",
        settings: &[],
        exchange: "shop.Order",
        table: "create schema eventuate; create table eventuate.message (id varchar(1000) primary key, destination text not null,
            headers text not null, payload text not null, published smallint default 0, message_partition smallint,
            creation_time bigint)",
        rows: r#"insert into eventuate.message (id, destination, headers, payload, published) values
              ('0001-a', 'shop.Order', '{"PARTITION_ID":"42","event-aggregate-type":"shop.Order","DATE":"Sun, 29 Nov 2026 20:11:38 GMT","event-aggregate-id":"42","event-type":"shop.OrderPlaced","DESTINATION":"shop.Order","ID":"0001-a"}', '{"total":1}', 0),
              ('0001-b', 'shop.Order', '{"ID":"0001-b"}', '{}', 1)"#,
        messages: r#""shop.Order" "42" id 0001-a type shop.OrderPlaced content application/json
key: 42
{"payload":"{\"total\":1}","headers":{"PARTITION_ID":"42","event-aggregate-type":"shop.Order","DATE":"Sun, 29 Nov 2026 20:11:38 GMT","event-aggregate-id":"42","event-type":"shop.OrderPlaced","DESTINATION":"shop.Order","ID":"0001-a"}}"#,
        scheduled: 0,
    },
    Case {
        preset: "masstransit",
        settings: &[],
        exchange: "Shop:OrderPlaced",
        table: r#"create table "OutboxMessage" ("SequenceNumber" bigint generated by default as identity primary key,
            "EnqueueTime" timestamptz, "SentTime" timestamptz not null, "Headers" text, "Properties" text,
            "InboxMessageId" uuid, "InboxConsumerId" uuid, "OutboxId" uuid, "MessageId" uuid not null,
            "ContentType" varchar(256) not null, "MessageType" text not null, "Body" text not null, "ConversationId" uuid,
            "CorrelationId" uuid, "DestinationAddress" varchar(256), "ExpirationTime" timestamptz)"#,
        rows: r#"insert into "OutboxMessage" ("EnqueueTime", "SentTime", "Headers", "Properties", "OutboxId", "MessageId",
              "ContentType", "MessageType", "Body", "DestinationAddress") values
              (null, now(), '{"tenant":"acme","MT-Request-AcceptType":["urn:message:Shop:Checked"]}', '{"RMQ-Exchange":"Shop:OrderPlaced"}', '11111111-1111-1111-1111-111111111111',
               '22222222-2222-2222-2222-222222222222', 'application/vnd.masstransit+json', 'urn:message:Shop:OrderPlaced',
               '{"messageId":"22222222-2222-2222-2222-222222222222","messageType":["urn:message:Shop:OrderPlaced"],"message":{"total":1}}',
               'rabbitmq://localhost/Shop:OrderPlaced'),
              (now() + interval '1 hour', now(), null, '{"RMQ-Exchange":"Shop:OrderPlaced"}', null,
               '33333333-3333-3333-3333-333333333333', 'application/vnd.masstransit+json', 'urn:message:Shop:Reminder', '{}', '');
            delete from "OutboxMessage""#,
        messages: r#""Shop:OrderPlaced" "" id 22222222-2222-2222-2222-222222222222 content application/vnd.masstransit+json
aggregate_id: 11111111-1111-1111-1111-111111111111
aggregate_type: masstransit
tenant: acme
{"messageId":"22222222-2222-2222-2222-222222222222","messageType":["urn:message:Shop:OrderPlaced"],"message":{"total":1}}"#,
        scheduled: 1,
    },
    Case {
        preset: "modulith",
        settings: &[("message.preset", "spring"), ("outbox.only", "listener_id=shop.Mail.on(shop.OrderPlaced)")],
        exchange: "postrider",
        table: "create table event_publication (id uuid primary key, listener_id text not null, event_type text not null,
            serialized_event text not null, publication_date timestamptz not null, completion_date timestamptz)",
        rows: r#"insert into event_publication (id, listener_id, event_type, serialized_event, publication_date) values
              ('44444444-4444-4444-4444-444444444444', 'shop.Mail.on(shop.OrderPlaced)', 'shop.OrderPlaced', '{"total":1}', '2026-11-29 20:11:38+00'),
              ('55555555-5555-5555-5555-555555555555', 'shop.Stock.on(shop.OrderPlaced)', 'shop.OrderPlaced', '{"total":1}', '2026-11-29 20:11:38+00')"#,
        messages: r#""postrider" "shop.OrderPlaced" id 44444444-4444-4444-4444-444444444444 type shop.OrderPlaced content application/json
__TypeId__: shop.OrderPlaced
aggregate_id: 44444444-4444-4444-4444-444444444444
aggregate_type: modulith
occurred_at: 2026-11-29T20:11:38.000000Z
{"total":1}"#,
        scheduled: 0,
    },
    Case {
        preset: "rebus",
        settings: &[],
        exchange: "RebusTopics",
        table: r#"create table "Outbox" ("Id" bigint generated always as identity primary key, "CorrelationId" varchar(16),
            "MessageId" varchar(255), "SourceQueue" varchar(255), "DestinationAddress" varchar(255) not null, "Headers" text,
            "Body" bytea, "Sent" boolean not null default false)"#,
        rows: r#"insert into "Outbox" ("CorrelationId", "DestinationAddress", "Headers", "Body") values
              ('x', 'Shop.OrderPlaced, Shop@RebusTopics', '{"rbs2-intent":"pub","rbs2-deferred-until":"2126-01-01T00:00:00Z","rbs2-msg-id":"r-1","rbs2-msg-type":"Shop.OrderPlaced, Shop","rbs2-content-type":"application/json;charset=utf-8"}', '{"total":1}')"#,
        messages: r#""RebusTopics" "Shop.OrderPlaced, Shop" id r-1 type Shop.OrderPlaced, Shop content application/octet-stream
aggregate_id: r-1
aggregate_type: rebus
rbs2-content-type: application/json;charset=utf-8
rbs2-deferred-until: 2126-01-01T00:00:00Z
rbs2-intent: pub
rbs2-msg-id: r-1
rbs2-msg-type: Shop.OrderPlaced, Shop
{"total":1}"#,
        scheduled: 0,
    },
    Case {
        preset: "watermill",
        settings: &[("outbox.table", "public.watermill_orders")],
        exchange: "orders",
        table: r#"create table watermill_orders ("offset" bigserial, "uuid" varchar(36) not null, "created_at" timestamp not null default now(),
            "payload" json, "metadata" json, "transaction_id" xid8 not null, primary key ("transaction_id", "offset"))"#,
        rows: r#"insert into watermill_orders ("uuid", "payload", "metadata", "transaction_id") values
              ('w-1', '{"total":1}', '{"name":"shop.OrderPlaced","correlation_id":"c-1"}', pg_current_xact_id())"#,
        messages: r#""orders" "" id w-1 type shop.OrderPlaced content application/json
_watermill_message_uuid: w-1
correlation_id: c-1
name: shop.OrderPlaced
{"total":1}"#,
        scheduled: 0,
    },
];

#[tokio::test]
async fn presets_map_framework_tables() -> Result<()> {
    let delivered = CASES.iter().map(async |case| {
        let delivered = deliver(case).await.with_context(|| format!("relay the table of {}", case.preset))?;
        ensure!(delivered == case.messages, "{} has sent other messages:\n{delivered}", case.preset);
        Ok(())
    });
    try_join_all(delivered).await.map(drop)
}

async fn deliver(case: &Case) -> Result<String> {
    let mut scope = Scope::shared(case.preset).await?;
    scope.take_vhost().await?;
    let queue = Queue::bound(&scope.amqp_url(), "all", QueueKind::Classic, case.exchange).await?;
    let sql = scope.connect().await?;
    sql.batch_execute(case.table).await.context("create the table")?;
    let mut program = testenv::relay::Program::new(BINARY)
        .set("postgres.url", scope.admin_url())
        .set("postgres.slot", scope.name())
        .set("rabbitmq.url", scope.amqp_url())
        .set("outbox.preset", case.preset);
    for (key, value) in case.settings {
        program = program.set(key, *value);
    }
    program.expect(&["init"]).await?;
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    sql.batch_execute(&format!("begin; {}; commit", case.rows)).await.context("write rows")?;
    let messages = print(&queue.wait_take(LIMIT).await?);
    relay.expect_drain().await?;
    if case.preset == "cap" {
        // `replay` must find an id inside CAP's JSON column, although another row holds invalid JSON.
        let found = program.expect(&["replay", "--id", "1234567890123456789", "--dry-run"]).await?;
        ensure!(found.starts_with("1 event "), "{found}");
    }
    ensure!(queue.depth().await? == 0, "expected one message of {}", case.preset);
    let later = "select count(*) from postrider.quarantine where reason = 'scheduled'";
    let later: i64 = sql.query_one(later, &[]).await.context("count what is to be sent later")?.get(0);
    ensure!(later == case.scheduled, "expected {} rows that are to be sent later: {later}", case.scheduled);
    Ok(messages)
}

fn print(delivery: &Delivery) -> String {
    let mut text = format!("{:?} {:?} id {}", delivery.exchange, delivery.routing_key, delivery.message_id());
    let properties = &delivery.properties;
    for (name, value) in [
        ("type", &properties.message_type),
        ("content", &properties.content_type),
        ("correlation", &properties.correlation_id),
    ] {
        if let Some(value) = value {
            write!(text, " {name} {value}").expect("writing to a String cannot fail");
        }
    }
    for (name, value) in &delivery.headers {
        match value {
            _ if name == "postrider_position" => {}
            Value::Text(value) => write!(text, "\n{name}: {value}").expect("writing to a String cannot fail"),
            value => write!(text, "\n{name}: {value:?}").expect("writing to a String cannot fail"),
        }
    }
    text + "\n" + &String::from_utf8_lossy(&delivery.body)
}

/// Retrying other events of the same aggregate must not send a scheduled event early.
#[tokio::test]
async fn scheduled_event_does_not_block_its_aggregate() -> Result<()> {
    let mut env = TestEnv::new("due").await?;
    env.set("quarantine.auto_retry", "false");
    env.execute("alter table postrider.outbox add column due text").await?;
    let program = env.program.clone().set("outbox.due", "due").set("retry.attempts", "1");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    let write = async |due: &str| {
        let insert = format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, due)
             values ('order', '1', 'placed', '{{}}', {due}) returning id::text"
        );
        env.text(&insert).await
    };
    let later = write("'2999-01-01'").await?;
    for due in ["null", "'2026-01-01'", "'0'", "'00:00:00'"] {
        let id = write(due).await?;
        env.wait_message(&id).await.with_context(|| format!("due at {due}"))?;
    }
    // Quarantine an unroutable event and two followers, one of them scheduled.
    env.queue.unbind(env.name(), "#").await?;
    let behind = [write("null").await?, write("'2999-01-01'").await?, write("null").await?];
    relay.wait_metric("postrider_quarantine_events", &[], 2.0).await?;
    env.queue.bind(env.name(), "#").await?;
    expect(&env.admin, &format!("quarantine retry --id {}", behind[2]), 0).await?;
    env.wait_message(&behind[0]).await?;
    env.wait_message(&behind[2]).await?;
    relay.wait_metric("postrider_quarantine_events", &[], 0.0).await?;
    expect(&env.admin, &format!("quarantine retry --id {later}"), 0).await?;
    env.wait_message(&later).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn events_are_quarantined_while_the_filter_column_is_missing() -> Result<()> {
    let env = TestEnv::new("only").await?;
    env.execute("alter table postrider.outbox add column live boolean default true").await?;
    let program = env.program.clone().set("outbox.only", "live=true");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    env.execute("alter table postrider.outbox rename live to alive").await?;
    let id = env.write_event().await?;
    relay.wait_metric("postrider_quarantine_events", &[], 1.0).await?;
    relay.wait_log("no longer has these columns", LIMIT).await?;
    env.execute("alter table postrider.outbox rename alive to live").await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}
