//! `/events` and `postrider tail` report the outcome of each event without exposing payloads or slowing the
//! relay.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use testenv::eventually;
use testenv::relay::{Program, Relay};
use testenv::writer::Backlog;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{LIMIT, MARKER, RelayProcess, TestEnv, expect};

/// Subscribes to `/events` without reading any events yet.
async fn open(relay: &RelayProcess, query: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(relay.http_address().await?).await?;
    stream.write_all(format!("GET /events{query} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    // The subscription is active once the status line has arrived.
    let mut first = [0; 15];
    stream.read_exact(&mut first).await?;
    ensure!(first == *b"HTTP/1.0 200 OK", "{}", String::from_utf8_lossy(&first));
    Ok(stream)
}

/// Reads the stream to its end and parses each line.
async fn read(mut stream: TcpStream) -> Result<Vec<Value>> {
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let (_, body) = text.split_once("\r\n\r\n").context("find the end of the headers")?;
    let lines = body.lines().filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_str(line).with_context(|| format!("read {line}"))).collect()
}

/// Counts the events by verdict and reason.
fn count_outcomes(lines: &[Value]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for line in lines {
        let field = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
        *counts.entry(format!("{} {}", field("verdict"), field("reason"))).or_default() += 1;
    }
    counts
}

#[tokio::test]
async fn event_stream_agrees_with_the_metrics() -> Result<()> {
    let mut env = TestEnv::new("events").await?;
    env.set("quarantine.auto_retry", "false");
    let program = env.program.clone().set("retry.attempts", "2");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    let all = open(&relay, "").await?;
    let quarantined = open(&relay, "?verdict=quarantined&aggregate=order/bad").await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    env
        .execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers, exchange) values
               ('order', 'bad', 'placed', '\"{MARKER}\"', '{{\"a\": []}}', null),
               ('order', 'bad', 'paid', '\"{MARKER}\"', null, null),
               ('order', 'lost', 'placed', '\"{MARKER}\"', null, 'amq.fanout')"
        ))
        .await?;
    relay.wait_metric("postrider_events_quarantined_total", &[], 3.0).await?;
    let counted = relay.metrics().await?;
    relay.expect_drain().await?;

    let lines = read(all).await?;
    ensure!(!format!("{lines:?}").contains(MARKER), "no payload: {lines:?}");
    let expected = [
        ("delivered ", "postrider_events_published_total", ""),
        ("retried unrouted", "postrider_events_retried_total", "unrouted"),
        ("quarantined bad_header", "postrider_events_quarantined_total", "bad_header"),
        ("quarantined follower", "postrider_events_quarantined_total", "follower"),
        ("quarantined unrouted", "postrider_events_quarantined_total", "unrouted"),
    ];
    let streamed = count_outcomes(&lines);
    assert_eq!(streamed.len(), expected.len(), "{streamed:?}");
    for (outcome, metric, reason) in expected {
        let labels = [("reason", reason)];
        let labels = if reason.is_empty() { &[][..] } else { &labels };
        let count = counted.sum(metric, labels)?;
        let found = f64::from(u32::try_from(streamed.get(outcome).copied().unwrap_or_default())?);
        ensure!(found >= 1.0 && (found - count).abs() < 1e-9, "{outcome}: streamed {found}, counted {count}");
    }
    let first = lines.first().context("find an event")?;
    assert_eq!((&first["message_id"], &first["event_type"]), (&id.into(), &"placed".into()));
    let quarantined = read(quarantined).await?;
    assert_eq!(
        count_outcomes(&quarantined).into_keys().collect::<Vec<_>>(),
        ["quarantined bad_header", "quarantined follower"]
    );
    Ok(())
}

/// Writes events until `tail` prints one, because it may not have subscribed yet.
async fn write_until(env: &TestEnv, tail: &Relay, seen: usize, expected: &str) -> Result<()> {
    eventually(format!("tail to print {expected:?}"), LIMIT, async || {
        env.write_event().await?;
        Ok(tail.log()[seen..].iter().any(|line| line.contains(expected)).then_some(()))
    })
    .await
    .with_context(|| tail.log_text())
}

#[tokio::test]
async fn tail_prints_events_and_reconnects_after_a_restart() -> Result<()> {
    let env = TestEnv::new("tail").await?;
    let mut relay = env.start_relay().await?;
    let address = relay.http_address().await?;
    let at = |program: &Program| program.clone().set("http.listen", &address);
    let mut tail = at(&env.program).start(&["tail"])?;
    write_until(&env, &tail, 0, "\tdelivered\t").await?;
    assert_eq!(tail.log()[0], "time\tposition\taggregate\ttype\tverdict\tdelay");
    relay.expect_drain().await?;
    tail.wait_log("lost the relay on http://", LIMIT).await?;
    let seen = tail.log().len();
    let mut relay = RelayProcess::start(&at(&env.program))?;
    relay.wait_ready(LIMIT).await?;
    tail.wait_log_after(
        seen,
        "the relay answers again; events published in the meantime are not shown",
        LIMIT,
    )
    .await?;
    write_until(&env, &tail, tail.log().len(), "\tdelivered\t").await?;
    ensure!(!tail.log_text().contains(MARKER), "{}", tail.log_text());
    tail.signal(Signal::SIGINT)?;
    assert_eq!(tail.wait_exit(LIMIT).await?.code(), Some(0));
    relay.expect_drain().await?;

    let (_, stderr) = expect(&at(&env.program), "tail", 1).await?;
    ensure!(stderr.contains("no relay answers on http://"), "{stderr}");
    let (_, stderr) = expect(&env.program, "tail", 1).await?;
    ensure!(stderr.contains("http.listen has port 0") && stderr.contains("--relay"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn tail_payload_requires_select_on_the_outbox() -> Result<()> {
    let env = TestEnv::new("tail payload").await?;
    let mut relay = env.start_relay().await?;
    let address = relay.http_address().await?;
    let args = ["tail", "--payload", "--json", "--relay", &address];
    let tail = env.admin.start(&args)?;
    write_until(&env, &tail, 0, &format!("\"payload\":\"{{\\\"note\\\": \\\"{MARKER}\\\"}}\"")).await?;
    drop(tail);
    let tail = env.admin.start(&["tail", "--payload", "--type", "gone", "--relay", &address])?;
    eventually("tail to miss a row", LIMIT, async || {
        env.execute(
            "with one as (insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
                   values ('order', '1', 'gone', '1') returning id) select from one;
                 delete from postrider.outbox where event_type = 'gone'",
        )
        .await?;
        Ok(tail.log_text().contains("(no payload: its row is not in the outbox any more)").then_some(()))
    })
    .await
    .with_context(|| tail.log_text())?;
    drop(tail);
    env.execute("revoke select on postrider.outbox from RELAY_ROLE").await?;
    let (_, stderr) = expect(&env.program, &args.join(" "), 1).await?;
    ensure!(stderr.contains(&env.with_roles("grant select on postrider.outbox to RELAY_ROLE")), "{stderr}");
    relay.expect_drain().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn slow_subscriber_does_not_block_the_relay() -> Result<()> {
        let env = TestEnv::new("slow reader").await?;
        let mut relay = env.start_relay().await?;
        let slow = open(&relay, "").await?;
        let others = [open(&relay, "").await?, open(&relay, "").await?, open(&relay, "").await?];
        let refused = relay.get("/events").await?;
        ensure!(refused.status == 503 && refused.body.contains("4 readers"), "{refused:?}");
        ensure!(relay.get("/events?order=1").await?.status == 400, "an unknown parameter was accepted");
        drop(others);
        let events = 20_000;
        env.write_backlog(&Backlog { transactions: events / 10, events: 10, ..Backlog::default() }).await?;
        relay.wait_metric("postrider_events_published_total", &[], f64::from(events)).await?;
        let (lines, drained) = tokio::join!(read(slow), relay.expect_drain());
        drained?;
        let lines = lines?;
        let lost: u64 = lines.iter().filter_map(|line| line["lost"].as_u64()).sum();
        let seen = lines.iter().filter(|line| line["verdict"] == "delivered").count() as u64;
        println!("{seen} seen, {lost} lost");
        // Shutdown may cut off the end of the stream.
        ensure!(seen > 0 && seen + lost <= u64::from(events), "{seen} were seen, {lost} lost");
        Ok(())
    }
}
