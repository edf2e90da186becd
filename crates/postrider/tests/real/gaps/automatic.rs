//! With the default settings, the relay repairs a gap before it sends later events, and reports what it cannot repair.

use anyhow::Result;
use testenv::{Postgres, PostgresOptions, Scope, Source, Stop, eventually};

use crate::support::{BINARY, LIMIT, TestEnv, expect};

const MAY_BE_LOST: &str = "has a gap in which events may be lost";
const DROP_SLOT: &str = "slot drop --yes";

async fn with_source(test: &str, source: Source) -> Result<TestEnv> {
    let scope = TestEnv::scope_with_schema(test).await?;
    TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await
}

fn emit(event_type: &str) -> String {
    format!("select postrider.emit('order', '1', '{event_type}', '{{}}')")
}

/// The statements that keep new rows from the relay, and that undo it.
fn hide_and_show(env: &TestEnv, source: Source) -> [String; 2] {
    let name = env.name();
    match source {
        Source::Wal => {
            ["drop", "add"].map(|verb| format!("alter publication {name} {verb} table postrider.outbox"))
        }
        Source::Polling => ["disable", "enable always"]
            .map(|verb| format!("alter table postrider.outbox {verb} trigger postrider_capture_{name}")),
    }
}

impl TestEnv {
    /// The types of the next distinct events, in the order of their first arrival.
    async fn first_arrivals(&self, count: usize) -> Result<Vec<String>> {
        let mut types = Vec::new();
        while types.len() < count {
            let id = self.next_message().await?.message_id().to_owned();
            let event_type =
                self.text(&format!("select event_type from postrider.outbox where id = '{id}'")).await?;
            if !types.contains(&event_type) {
                types.push(event_type);
            }
        }
        Ok(types)
    }

    /// Runs statements in a session of their own, which reports its statistics when it ends.
    async fn execute_and_report(&self, statements: &str) -> Result<()> {
        Ok(self.sql().await?.batch_execute(statements).await?)
    }

    async fn wait_repaired(&self) -> Result<()> {
        eventually("the gaps to be repaired", LIMIT, async || {
            Ok((self.text("select (gap_from is null)::text from postrider.relay").await? == "true")
                .then_some(()))
        })
        .await
    }
}

#[tokio::test]
async fn a_running_relay_sends_a_missed_event_before_the_next_one() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let mut env = with_source("gap in order", source).await?;
        // No periodic check finds the gap in time.
        env.set("postgres.report_every_ms", "30000");
        let mut relay = env.start_relay().await?;
        env.execute(&emit("placed")).await?;
        env.next_message().await?;
        env.wait_acknowledged().await?;
        let [hide, show] = hide_and_show(&env, source);
        env.execute(&format!("{hide}; {}; {show}", emit("paid"))).await?;
        env.execute(&emit("refunded")).await?;
        let mut types = env.first_arrivals(2).await?;
        if types[0] == "placed" {
            types = types.into_iter().skip(1).chain(env.first_arrivals(1).await?).collect();
        }
        assert_eq!(types, ["paid", "refunded"], "{source}\n{}", relay.log_text());
        env.wait_repaired().await?;
        assert_eq!(env.gap_causes().await?, "");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_open_transaction_keeps_a_gap_open_but_does_not_stop_delivery() -> Result<()> {
    let env = with_source("gap with a writer", Source::Wal).await?;
    let mut relay = env.start_relay().await?;
    let ([hide, show], writer) = (hide_and_show(&env, Source::Wal), env.sql().await?);
    writer.batch_execute(&format!("begin; {}", emit("slow"))).await?;
    env.execute(&format!("{hide}; {}; {show}", emit("paid"))).await?;
    env.execute(&emit("refunded")).await?;
    assert_eq!(env.first_arrivals(2).await?, ["paid", "refunded"], "{}", relay.log_text());
    env.wait_message(&env.write_event().await?).await?;
    assert_eq!(env.gap_causes().await?, "publication_changed");
    writer.batch_execute("commit").await?;
    env.wait_repaired().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_gap_whose_rows_were_deleted_stays_open_until_it_is_dismissed() -> Result<()> {
    for (source, remove) in [
        (Source::Wal, "delete from postrider.outbox"),
        (Source::Wal, "truncate postrider.outbox"),
        (Source::Polling, "delete from postrider.outbox"),
    ] {
        let env = with_source("lost rows", source).await?;
        env.start_relay().await?.expect_drain().await?;
        let [hide, show] = hide_and_show(&env, source);
        if source == Source::Wal {
            expect(&env.admin, DROP_SLOT, 0).await?;
            env.execute_and_report(&emit("lost")).await?;
        } else {
            env.execute_and_report(&format!("{hide}; {}; {show}", emit("lost"))).await?;
        }
        env.execute_and_report(remove).await?;
        let kept = env.write_event().await?;
        let mut relay = env.start_relay().await?;
        env.wait_message(&kept).await?;
        relay.wait_log(MAY_BE_LOST, LIMIT).await?;
        relay.wait_metric("postrider_gaps", &[], 1.0).await?;
        assert!(expect(&env.program, "doctor", 1).await?.0.contains(MAY_BE_LOST));
        assert!(expect(&env.admin, "recover", 1).await?.1.contains(MAY_BE_LOST));
        env.wait_message(&env.write_event().await?).await?;

        expect(&env.admin, "recover --dismiss", 2).await?;
        expect(&env.admin, "recover --dismiss --yes", 0).await?;
        relay.wait_metric("postrider_gaps", &[], 0.0).await?;
        expect(&env.program, "doctor", 0).await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_dropped_partition_is_a_loss_only_if_it_may_have_had_rows_of_the_gap() -> Result<()> {
    let script = format!(
        "{}; select postrider.create_outbox_partitions(0, now() + days * interval '1 day') from unnest('{{-30, 0, 2}}'::int[]) days",
        include_str!("../../../../../sql/outbox_partitioned.sql")
    );
    let env = TestEnv::with_tables("dropped partition", &script, &[]).await?;
    let drop_partition = async |days: i32| {
        let day = env
            .text(&format!("select to_char(now() at time zone 'UTC' + interval '{days} days', 'YYYYMMDD')"))
            .await?;
        env.execute(&format!("drop table postrider.outbox_{day}")).await
    };
    env.start_relay().await?.expect_drain().await?;
    env.wait_slot_free().await?;
    drop_partition(-30).await?;
    // This prunes the partition of today, whose range has not ended.
    let prune = format!(
        "select count(dropped)::text from postrider.drop_outbox_partition('0', '{}', now() + interval '1 day')",
        env.name()
    );
    eventually("the partition to be pruned", LIMIT, async || {
        Ok(env.text(&prune).await.ok().filter(|dropped| dropped == "1"))
    })
    .await?;
    expect(&env.admin, DROP_SLOT, 0).await?;
    let missed = env.write_event().await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&missed).await?;
    env.wait_repaired().await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await?;

    expect(&env.admin, DROP_SLOT, 0).await?;
    env.execute(
        "select postrider.emit('order', '1', 'lost', '{}', occurred_at => now() + interval '2 days')",
    )
    .await?;
    drop_partition(2).await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log(MAY_BE_LOST, LIMIT).await?;
    assert!(expect(&env.program, "doctor", 1).await?.0.contains(MAY_BE_LOST));
    expect(&env.admin, "recover --dismiss --yes", 0).await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_lost_slot_is_never_repaired_for_logical_messages() -> Result<()> {
    let mut env = with_source("lost messages", Source::Wal).await?;
    env.set("outbox.message_prefix", "outbox");
    expect(&env.admin, DROP_SLOT, 0).await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("logical messages cannot be read again", LIMIT).await?;
    assert_eq!(env.gap_causes().await?, "slot_replaced");
    relay.expect_drain().await
}

#[tokio::test]
async fn an_upgrade_does_not_excuse_the_rows_that_were_deleted_in_an_open_gap() -> Result<()> {
    let env = with_source("gap at upgrade", Source::Wal).await?;
    env.start_relay().await?.expect_drain().await?;
    expect(&env.admin, DROP_SLOT, 0).await?;
    env.execute_and_report(&format!("{}; delete from postrider.outbox", emit("lost"))).await?;
    expect(&env.admin, "slot create", 0).await?;
    // Earlier releases have recorded no counts.
    env.execute("update postrider.relay set coverage = coverage - 'deletions'").await?;
    expect(&env.admin, "init", 0).await?;
    assert!(expect(&env.admin, "recover", 1).await?.1.contains(MAY_BE_LOST));
    Ok(())
}

#[tokio::test]
async fn rows_that_prune_or_erase_has_deleted_keep_no_gap_open() -> Result<()> {
    let env = with_source("known deletions", Source::Wal).await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&env.write_event().await?).await?;
    env.prune_until("postrider.outbox", &[]).await?;
    relay.expect_drain().await?;
    expect(&env.admin, DROP_SLOT, 0).await?;
    env.execute(&emit("erased")).await?;
    expect(&env.admin, "erase --aggregate order/1 --yes", 0).await?;
    eventually("the statistics to have both deletions", LIMIT, async || {
        let deleted =
            env.text("select pg_stat_get_tuples_deleted('postrider.outbox'::regclass)::text").await?;
        Ok((deleted == "2").then_some(()))
    })
    .await?;
    let missed = env.write_event().await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&missed).await?;
    env.wait_repaired().await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_crash_does_not_hide_that_the_application_deletes_its_rows() -> Result<()> {
    let mut server = Postgres::start(PostgresOptions::default()).await?;
    let env = TestEnv::on_server(&server, "deleting").await?;
    let write_and_delete = format!("{}; delete from postrider.outbox", emit("placed"));
    let mut relay = env.start_relay().await?;
    env.execute_and_report(&write_and_delete).await?;
    env.next_message().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    expect(&env.admin, DROP_SLOT, 0).await?;
    env.execute(&write_and_delete).await?;
    server.stop(Stop::Immediate).await?;
    server.start_again().await?;
    env.start_relay().await?.wait_log(MAY_BE_LOST, LIMIT).await.map(drop)
}

#[tokio::test]
async fn a_new_relay_needs_a_decision_about_existing_rows() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let env = TestEnv::uninitialized(Scope::shared("early rows").await?).await?;
        env.execute(postrider_postgres::SCHEMA_SQL).await?;
        env.execute(&emit("placed")).await?;
        let init = format!("init --source {source}");
        for command in [&init, &format!("{init} --dry-run")] {
            let (_, error) = expect(&env.admin, command, 1).await?;
            assert!(error.contains("already has rows") && error.contains("--existing publish"), "{error}");
        }
        assert_eq!(env.text("select count(*)::text from postrider.relay").await?, "0");
        expect(&env.admin, &format!("{init} --existing publish"), 0).await?;
        assert_eq!(env.first_arrivals(1).await?, ["placed"]);
        expect(&env.admin, "init", 0).await?;
    }
    Ok(())
}
