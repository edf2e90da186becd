//! Publishes the same events with the relay and with Debezium, and compares the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use testenv::consumer::{self, Delivery, QueueKind, Value};
use testenv::debezium::{Connector, Debezium};
use testenv::relay::Relay;
use testenv::{Sql, Worker};

use super::difference::{Difference, differences, not_observed};
use crate::bench::depth::Depth;
use crate::bench::env::{BenchEnv, EXCHANGE};

const LIMIT: Duration = Duration::from_secs(60);
const AGGREGATE_TYPES: [&str; 4] = ["Order", "customer.address", "Größe 日本", "x"];
const AGGREGATES: i32 = 6;
/// `None` stands for SQL NULL.
const PAYLOADS: [Option<&str>; 13] = [
    Some(r#"{"id": 1, "lineItems": [{"item": "pen", "quantity": 2}, {"item": "ink", "quantity": 1}]}"#),
    Some("{}"),
    Some(r#"{"mixed": [1, "two", null, {"three": 3}]}"#),
    Some(r#"{"total": 12345678901234567890.12345678901234567890}"#),
    Some(r#"{"price": 19.90}"#),
    Some(r#"{"note": null, "text": ""}"#),
    Some(r#"{"name": "Größe 日本 😀"}"#),
    Some(r#"{"text": "\"\\\n\t/\u0001"}"#),
    Some(r#""placed""#),
    Some("12.50"),
    Some("true"),
    Some("null"),
    None,
];
const ARRAYS: [Option<&str>; 3] = [Some("[1, 2, 3]"), Some("[]"), Some(r#"[1, "two", null, {"three": 3}]"#)];

/// A Debezium configuration and the matching relay setting.
struct Variant {
    name: &'static str,
    message_format: &'static str,
    slot: &'static str,
    format: &'static str,
    properties: &'static [(&'static str, &'static str)],
    /// Whether Debezium accepts array payloads in this configuration.
    arrays: bool,
}

const VARIANTS: [Variant; 3] = [
    Variant {
        name: "debezium.format.value=simplestring",
        message_format: "raw",
        slot: "simplestring",
        format: "simplestring",
        properties: &[],
        arrays: true,
    },
    Variant {
        name: "debezium.format.value=json (Postrider: message.format=json-string)",
        message_format: "json-string",
        slot: "json",
        format: "json",
        properties: &[],
        arrays: true,
    },
    Variant {
        name: "table.expand.json.payload=true",
        message_format: "raw",
        slot: "expanded",
        format: "json",
        properties: &[("transforms.outbox.table.expand.json.payload", "true")],
        // The engine exits with "Invalid type for ARRAY", even after a restart.
        arrays: false,
    },
];

/// The number of events with one kind of difference, and an example.
struct Seen {
    events: usize,
    example: String,
}

/// Prints the differences for each variant. Fails unless they are exactly the expected ones.
pub(super) async fn compare(env: &BenchEnv, debezium: &Debezium, sql: &Sql, database: &str) -> Result<()> {
    let program = env.program(database, database).set("outbox.preset", "debezium");
    program.expect(&["init", "--existing", "skip"]).await?;
    let (mut all, mut unintended) = (BTreeSet::new(), Vec::new());
    for variant in &VARIANTS {
        let create = "select pg_create_logical_replication_slot($1, 'pgoutput')";
        sql.execute(create, &[&variant.slot]).await.context("create a slot")?;
        let events = write(sql, variant.arrays).await?;

        let program = program.clone().set("message.format", variant.message_format);
        let (ours, mut relay) = collect(env, events, || program.run(), Relay::log).await?;
        relay.terminate(LIMIT).await?;

        let connector = Connector {
            database,
            slot: variant.slot,
            publication: "debezium",
            exchange: EXCHANGE,
            format: variant.format,
            properties: variant.properties,
        };
        let start = || debezium.start(&env.pair, &connector);
        let (theirs, engine) = collect(env, events, start, Worker::log).await?;
        engine.kill().await?;

        println!("\n{events} events by Postrider, and by Debezium with {}", variant.name);
        let seen = seen(&by_id(ours, Delivery::message_id)?, &by_id(theirs, id_of_debezium)?)?;
        unintended.extend(report(&seen));
        all.extend(seen.into_keys());
    }
    if !unintended.is_empty() {
        bail!("match Debezium's messages; unexpected differences:\n{}", unintended.join("\n"));
    }
    let not_observed = not_observed(&all);
    ensure!(not_observed.is_empty(), "observe these expected differences: {}", not_observed.join("; "));
    Ok(())
}

/// Writes every payload for each aggregate and returns the number of events.
async fn write(sql: &Sql, arrays: bool) -> Result<u32> {
    let insert = "insert into public.outbox
        select gen_random_uuid(), $1::text, n::text, 'Changed', payload::jsonb
          from generate_series(1, $2::int) n, unnest($3::text[]) payload";
    let payloads = [&PAYLOADS[..], if arrays { &ARRAYS } else { &[] }].concat();
    let mut events = 0;
    for aggregate_type in AGGREGATE_TYPES {
        let written = sql.execute(insert, &[&aggregate_type, &AGGREGATES, &payloads]).await;
        events += written.context("write events")?;
    }
    Ok(u32::try_from(events)?)
}

/// Starts a program and collects its messages from a new queue. The program is returned still running.
async fn collect<P>(
    env: &BenchEnv,
    events: u32,
    start: impl FnOnce() -> Result<P>,
    log: fn(&P) -> Vec<String>,
) -> Result<(Vec<Delivery>, P)> {
    let queue = env.queue(QueueKind::Quorum).await?;
    let depth = Depth::open(queue.url(), queue.name()).await?;
    let program = start()?;
    let filled = depth.reach(events).await;
    filled.with_context(|| format!("compare messages; the program's log:\n{}", log(&program).join("\n")))?;
    let deliveries = consumer::drain(&queue).await?;
    queue.delete().await?;
    ensure!(deliveries.len() == events as usize, "deliver each event once: {} of {events}", deliveries.len());
    Ok((deliveries, program))
}

/// Indexes deliveries by event id.
fn by_id(deliveries: Vec<Delivery>, id: fn(&Delivery) -> &str) -> Result<BTreeMap<String, Delivery>> {
    let events = deliveries.len();
    let all: BTreeMap<_, _> =
        deliveries.into_iter().map(|delivery| (id(&delivery).to_owned(), delivery)).collect();
    ensure!(all.len() == events, "tell {events} messages apart: they have {} ids", all.len());
    Ok(all)
}

/// Reads Debezium's `id` header, removing the quotes that its JSON converter adds.
fn id_of_debezium(delivery: &Delivery) -> &str {
    match delivery.headers.get("id") {
        Some(Value::Text(text)) => text.trim_matches('"'),
        _ => "",
    }
}

fn seen(
    ours: &BTreeMap<String, Delivery>,
    theirs: &BTreeMap<String, Delivery>,
) -> Result<BTreeMap<Difference, Seen>> {
    let mut all: BTreeMap<Difference, Seen> = BTreeMap::new();
    for (id, ours) in ours {
        let theirs = theirs.get(id).with_context(|| format!("find the event {id} among Debezium's"))?;
        for (difference, values) in differences(ours, theirs) {
            all.entry(difference).or_insert(Seen { events: 0, example: format!("{id}: {values}") }).events +=
                1;
        }
    }
    Ok(all)
}

/// Prints the table of differences and returns the unexpected ones.
fn report(seen: &BTreeMap<Difference, Seen>) -> Vec<String> {
    let mut unintended = Vec::new();
    println!("{:<32}{:<34}{:>6}  why", "part", "difference", "events");
    for (difference, Seen { events, example }) in seen {
        let Difference { part, how } = difference;
        let reason = difference.reason().unwrap_or_else(|| {
            unintended.push(format!("{part}: {how}, as in {example}"));
            "NOT INTENDED"
        });
        println!("{part:<32}{how:<34}{events:>6}  {reason}");
    }
    unintended
}
