//! A row of any size is delivered or quarantined in bounded memory.

use anyhow::{Context as _, Result};
use testenv::{Scope, Source, eventually};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect, wait_fatal_error};

/// More than the relay reads of one row.
const OVERSIZED: u64 = 68_000_000;
/// Just below the default of `rabbitmq.message_bytes_max`.
const LEGAL: u64 = 16_000_000;

async fn with_source(test: &str, source: Source) -> Result<TestEnv> {
    let scope = TestEnv::scope_with_schema(test).await?;
    TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await
}

/// An SQL expression for a JSON object of about this size, with characters that record syntax has to escape.
fn json(bytes: u64) -> String {
    format!(
        r#"('{{"kind": "sent", "a": "é\\ \"", "b": "' || repeat(repeat('x', 1000), {bytes} / 1000) || '"}}')::json"#
    )
}

/// Commits an event of the aggregate `order/large`, in which `column` has `value`. Returns its id.
async fn insert(env: &TestEnv, column: &str, value: &str) -> Result<String> {
    env.text(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, {column})
         values ('order', 'large', 'placed', {value}) returning id::text"
    ))
    .await
}

async fn wait_stored(env: &TestEnv, relay: &RelayProcess, condition: &str) -> Result<()> {
    let query = format!("select from postrider.quarantine where {condition}");
    let stored = eventually(condition, LIMIT, async || Ok(env.sql.query(&query, &[]).await?.pop()));
    stored.await.map(drop).with_context(|| relay.log_text())
}

/// A condition that holds for a quarantine row whose body is the payload of its outbox row.
const HAS_PAYLOAD: &str =
    "body = (select convert_to(payload::text, 'UTF8') from postrider.outbox where id::text = outbox_id)";

fn expect_growth(relay: &RelayProcess, before: u64, bytes_max: u64) -> Result<()> {
    let used = relay.usage()?.peak_rss_bytes - before;
    println!("the peak RSS rose by {} MiB of {} MiB", used >> 20, bytes_max >> 20);
    assert!(used <= bytes_max, "the peak RSS rose by {used} bytes, more than {bytes_max}");
    Ok(())
}

/// Quarantines and retries a row of this size, which may raise the relay's memory by `bytes_max`.
async fn quarantine_oversized_payload(env: &TestEnv, bytes: u64, bytes_max: u64) -> Result<()> {
    let mut relay = env.start_relay().await?;
    let before = relay.usage()?.peak_rss_bytes;
    insert(env, "payload", &json(bytes)).await?;
    let follower = insert(env, "payload", "'1'").await?;
    let other = env.write_event().await?;
    assert_eq!(env.next_message().await?.message_id(), other);
    wait_stored(env, &relay, &format!("reason = 'message_too_large' and {HAS_PAYLOAD}")).await?;
    wait_stored(env, &relay, &format!("reason = 'follower' and outbox_id = '{follower}'")).await?;
    let (printed, log) = expect(&env.admin, "quarantine retry --all", 1).await?;
    wait_stored(env, &relay, "state = 'parked' and detail like 'the body has %'")
        .await
        .context(printed + &log)?;
    expect_growth(&relay, before, bytes_max)?;
    relay.expect_drain().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn an_oversized_row_in_the_wal_is_quarantined_without_being_held() -> Result<()> {
        quarantine_oversized_payload(&with_source("oversized wal", Source::Wal).await?, OVERSIZED, 24 << 20)
            .await
    }

    #[tokio::test]
    async fn an_oversized_captured_row_is_quarantined_without_being_held() -> Result<()> {
        let env = with_source("oversized captured", Source::Polling).await?;
        // The length of a field is not known until its end.
        quarantine_oversized_payload(&env, OVERSIZED, 88 << 20).await
    }

    #[tokio::test]
    async fn rows_of_hundreds_of_megabytes_need_no_more_memory() -> Result<()> {
        for source in [Source::Wal, Source::Polling] {
            quarantine_oversized_payload(&with_source("huge row", source).await?, 300_000_000, 88 << 20)
                .await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_backfill_quarantines_an_oversized_row_and_sends_a_large_one() -> Result<()> {
        let env = TestEnv::uninitialized(Scope::shared("oversized backfill").await?).await?;
        env.execute(include_str!("../../../../../sql/schema.sql")).await?;
        env.execute(
            "alter table postrider.outbox alter payload drop default, alter payload type bytea using null",
        )
        .await?;
        insert(
            &env,
            "payload",
            &format!("convert_to(repeat(repeat('x', 1000), {OVERSIZED} / 2000), 'UTF8')"),
        )
        .await?;
        env.execute(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, correlation_id)
             values ('order', 'legal', 'placed', convert_to(repeat('abc', 400000), 'UTF8'), '')",
        )
        .await?;
        env.admin.output(&["init", "--existing", "publish"]).await?;
        assert!(env.next_message().await?.body == "abc".repeat(400_000).as_bytes());
        let kept = "select (q.body = o.payload)::text from postrider.quarantine q join postrider.outbox o on o.id::text = q.outbox_id";
        assert_eq!(env.text(kept).await?, "true");
        Ok(())
    }

    #[tokio::test]
    async fn only_the_oversized_columns_that_the_mapping_uses_are_a_problem() -> Result<()> {
        let env = with_source("oversized columns", Source::Wal).await?;
        env.execute("alter table postrider.outbox add notes json, alter headers type json").await?;
        let mut relay = env.start_relay().await?;
        let before = relay.usage()?.peak_rss_bytes;
        env.wait_message(&insert(&env, "notes", &json(OVERSIZED)).await?).await?;
        env.execute(&format!("select pg_logical_emit_message(true, 'other', {}::text)", json(OVERSIZED)))
            .await?;
        insert(&env, "headers", &json(OVERSIZED)).await?;
        let kept = |column: &str| {
            format!(
                "content_type is null and outbox_row ->> '{column}' = (select {column}::text from postrider.outbox where id::text = outbox_id)"
            )
        };
        wait_stored(&env, &relay, &format!("reason = 'header_too_large' and {}", kept("headers"))).await?;
        insert(&env, "correlation_id", &json(9_000_000)).await?;
        wait_stored(&env, &relay, &format!("reason = 'message_too_large' and {}", kept("correlation_id")))
            .await?;
        expect_growth(&relay, before, 48 << 20)?;
        relay.expect_drain().await
    }

    #[tokio::test]
    async fn an_oversized_row_that_is_gone_stops_the_relay_until_the_limit_is_raised() -> Result<()> {
        let mut env = with_source("oversized deleted", Source::Wal).await?;
        let id = insert(&env, "payload", &json(OVERSIZED)).await?;
        let hash = env.text("delete from postrider.outbox returning md5(payload::text)").await?;
        let error =
            wait_fatal_error(&mut RelayProcess::start(&env.program)?, &[&id, "has been deleted"]).await?;
        let setting =
            error.fixes[0].strip_prefix("postrider run --set ").and_then(|setting| setting.split_once('='));
        let (key, value) = setting.context("find the setting")?;
        env.set(key, value);
        let mut relay = RelayProcess::start(&env.program)?;
        wait_stored(&env, &relay, &format!("md5(body) = '{hash}'")).await?;
        expect_growth(&relay, 0, 3 * OVERSIZED)?;
        relay.expect_drain().await
    }

    #[tokio::test]
    async fn marking_does_not_collect_the_payloads_that_a_filter_reads() -> Result<()> {
        let table = "create table events (id int primary key, aggregate_type text default 'order', aggregate_id text default '1',
            event_type text default 'placed', payload json)";
        let settings = [
            ("outbox.table", "events"),
            ("outbox.delete_published", "true"),
            ("outbox.only", "payload->>kind=sent"),
            ("limits.in_flight_bytes", "1000000"),
        ];
        let mut env = TestEnv::uninitialized(Scope::shared("large marks").await?).await?;
        for (key, value) in settings {
            env.set(key, value);
        }
        env.execute(&format!("{table}; grant select, update, delete on events to public")).await?;
        expect(&env.admin, "init --existing skip", 0).await?;
        env.grant().await?;
        let mut relay = env.start_relay().await?;
        let before = relay.usage()?.peak_rss_bytes;
        env.execute(&format!(
            "insert into events (id, payload) select n, {} from generate_series(1, 80) n;
             insert into events (id, aggregate_id, payload) values (0, 'large', {})",
            json(1_000_000),
            json(OVERSIZED)
        ))
        .await?;
        wait_stored(&env, &relay, &format!("length(body) > {OVERSIZED}")).await?;
        let wait_rows = async |count: &str| {
            let rows =
                async || Ok((env.text("select count(*)::text from events").await? == count).then_some(()));
            eventually("the rows to be deleted", LIMIT, rows).await.with_context(|| relay.log_text())
        };
        wait_rows("1").await?;
        expect(&env.admin, "quarantine discard --all --yes", 0).await?;
        wait_rows("0").await?;
        expect_growth(&relay, before, if Source::selected() == Source::Wal { 40 << 20 } else { 96 << 20 })?;
        relay.expect_drain().await
    }

    #[tokio::test]
    async fn a_legal_event_costs_at_most_three_times_its_size() -> Result<()> {
        for source in [Source::Wal, Source::Polling] {
            let mut env = with_source("legal row", source).await?;
            // Each event exceeds the buffer, so all of the growth is the cost of one.
            env.set("limits.in_flight_bytes", "1000000");
            let mut relay = env.start_relay().await?;
            env.wait_message(&env.write_event().await?).await?;
            let before = relay.usage()?.peak_rss_bytes;
            // The last three events are stored and read back.
            env.execute(&format!(
                "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, due_at)
                 select 'order', n, 'placed', {}, case when n > 3 then now() + interval '1 day' end from generate_series(1, 6) n",
                json(LEGAL)
            ))
            .await?;
            let payload =
                env.text("select payload::text from postrider.outbox where aggregate_id = '1'").await?;
            for number in 1..=6 {
                if number == 4 {
                    wait_stored(&env, &relay, "aggregate_id = '6'").await?;
                    expect(&env.admin, "scheduled send --all", 0).await?;
                }
                assert!(env.next_message().await?.body == payload.as_bytes());
            }
            expect_growth(&relay, before, 3 * LEGAL + (8 << 20))?;
            relay.expect_drain().await?;
        }
        Ok(())
    }
}
