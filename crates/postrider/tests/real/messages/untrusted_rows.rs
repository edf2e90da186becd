//! Row content cannot forge log lines, inject shell commands or exhaust memory.

use anyhow::Result;

use crate::support::{LIMIT, TestEnv};

#[tokio::test]
async fn row_text_stays_text_in_the_log() -> Result<()> {
    let mut env = TestEnv::new("forged log").await?;
    for (key, value) in [("log.format", "text"), ("retry.attempts", "1"), ("message.type_names", "a=B")] {
        env.set(key, value);
    }
    let mut relay = env.start_relay().await?;
    env.execute(
        r"insert into postrider.outbox (aggregate_type, aggregate_id, event_type, exchange, routing_key, headers)
          values ('a', '1', E'x\nFORGED', E'missing\u2028\nFORGED', 'k', null),
                 ('a', '2', E'x\nFORGED', E'amq.\ndirect', E'k\nFORGED', null),
                 ('a', '3', 'a', null, null, jsonb_build_object(E'h\nFORGED', '[]'::jsonb));
          insert into postrider.command (verb, argument) values ('retry', jsonb_build_object('slot', 's',
                 'positions', E'\nFORGED'))",
    )
    .await?;
    env.wait_rows("three rows", |rows| rows.len() == 3).await?;
    relay.wait_log("ignored a row of postrider.command", LIMIT).await?;
    relay.expect_drain().await?;
    let log = relay.log_text();
    assert!(log.contains(r"\nFORGED") && !log.contains('\u{2028}'), "{log}");
    assert!(log.lines().all(|line| !line.starts_with("FORGED") && !line.starts_with("direct")), "{log}");
    assert_eq!(relay.count_lines("message.type_names has no entry"), 1, "{log}");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn millions_of_headers_use_at_most_four_times_the_row() -> Result<()> {
        let env = TestEnv::new("many headers").await?;
        env.execute("alter table postrider.outbox alter headers type json").await?;
        let mut relay = env.start_relay().await?;
        let before = relay.usage()?.peak_rss_bytes;
        let insert = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
            select 'a', '1', 'b', json_object_agg('h' || n, 1) from generate_series(1, 2600000) n
            returning length(headers::text)::text";
        let size: u64 = env.text(insert).await?.parse()?;
        let count = "select count(*)::text from postrider.quarantine where reason = 'header_too_large'";
        testenv::eventually("the row to be quarantined", LIMIT, async || {
            Ok((env.text(count).await? == "1").then_some(()))
        })
        .await?;
        let used = relay.usage()?.peak_rss_bytes - before;
        println!("a row of {} MiB raised the peak RSS by {} MiB", size >> 20, used >> 20);
        // The bound is `limits.in_flight_bytes` plus four times the largest row.
        assert!(used <= (64 << 20) + 4 * size, "{used} bytes for a row of {size}");
        let stored =
            env.text("select length(outbox_row->>'headers')::text from postrider.quarantine").await?;
        assert_eq!(stored, size.to_string());
        relay.expect_drain().await
    }
}
