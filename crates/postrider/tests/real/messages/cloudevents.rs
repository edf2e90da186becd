//! The Python CloudEvents SDK and OpenTelemetry can read the relay's messages.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::support::{TestEnv, languages};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const SPAN: &str = "00f067aa0ba902b7";
/// The unusual but valid whitespace reveals whether the value was parsed and rewritten.
const STATE: &str = "shop=t61rcWkgMzE , rojo=00f067aa0ba902b7";
const BAGGAGE: &str = "tenant=acme ,user=%C3%A4";

mod extended {
    use super::*;

    #[tokio::test]
    async fn sdk_reads_binary_and_structured_modes() -> Result<()> {
        for format in ["cloudevents", "cloudevents-structured"] {
            let settings = [
                ("message.preset", format),
                ("message.own_headers", "true"),
                ("outbox.extra", "tracestate?:header,baggage?:header"),
            ];
            let env = TestEnv::with_tables(format, "select 1", &settings).await?;
            let mut relay = env.start_relay().await?;
            let in_headers = format!(
                "select postrider.emit('order', '42', 'placed', '{{\"total\": 1.5, \"items\": [1, null]}}',
                   occurred_at => '2026-02-28 23:59:59.5Z', traceparent => '00-{TRACE}-{SPAN}-01',
                   headers => '{{\"tracestate\": \"{STATE}\", \"baggage\": \"{BAGGAGE}\"}}')::text"
            );
            let in_columns = format!(
                "insert into postrider.outbox
                   (aggregate_type, aggregate_id, event_type, payload, occurred_at, traceparent, tracestate, baggage)
                 values ('order', '42', 'placed', '{{\"total\": 1.5, \"items\": [1, null]}}', '2026-02-28 23:59:59.5Z',
                   '00-{TRACE}-{SPAN}-01', '{STATE}', '{BAGGAGE}') returning id::text"
            );
            for written in [in_headers, in_columns] {
                let id = env.text(&written).await?;
                let mut consumer = languages::consumer(env.queue.name()).await?;
                consumer.env("AMQP_URL", env.queue.url());
                let printed = languages::output(consumer).await?;
                let seen: Value = serde_json::from_str(&printed).with_context(|| printed.clone())?;
                let expected = json!({
                    "event": {
                        "specversion": "1.0",
                        "id": id,
                        "source": "/postrider/order",
                        "type": "placed",
                        "subject": "42",
                        "time": "2026-02-28T23:59:59.500000+00:00",
                        "datacontenttype": "application/json",
                        "traceparent": format!("00-{TRACE}-{SPAN}-01"),
                        "data": {"total": 1.5, "items": [1, null]},
                    },
                    "trace": [TRACE, SPAN, {"shop": "t61rcWkgMzE", "rojo": "00f067aa0ba902b7"}],
                    "baggage": {"tenant": "acme", "user": "ä"},
                    "headers": {"tracestate": STATE, "baggage": BAGGAGE},
                });
                assert_eq!(seen, expected, "{format}");
                env.execute(
                    "alter table postrider.outbox add column if not exists tracestate text,
                           add column if not exists baggage text",
                )
                .await?;
            }
            relay.expect_drain().await?;
        }
        Ok(())
    }
}
