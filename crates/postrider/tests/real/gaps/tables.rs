//! Outbox tables that are renamed, added, dropped or given partitions that cannot be streamed.

use anyhow::Result;
use testenv::eventually;

use super::{COLUMNS, PARTITIONED, PLAIN, PRUNE, with_outbox};
use crate::support::{LIMIT, TestEnv, expect, expect_fatal_error, wait_fatal_error};

#[tokio::test]
async fn events_written_under_an_earlier_name_are_delivered() -> Result<()> {
    let mut env = TestEnv::new("renamed while stopped").await?;
    env.set("recover.auto", "false");
    let id = env.write_event().await?;
    env.execute("alter table postrider.outbox rename to events").await?;
    let error =
        expect_fatal_error(&env.program, &["postrider.outbox was renamed to postrider.events"]).await?;
    assert_eq!(error.fixes, ["set outbox.table = 'postrider.events'"]);
    expect(&env.admin, "init", 1).await?;
    assert_eq!(env.text("select (to_regclass('postrider.outbox') is null)::text").await?, "true");
    env.set("outbox.table", "postrider.events");
    env.catch_up_and_prune().await?;
    env.wait_message(&id).await?;
    assert_eq!(env.gap_causes().await?, "");
    Ok(())
}

#[tokio::test]
async fn a_running_relay_follows_a_renamed_table_until_it_is_replaced() -> Result<()> {
    let mut env = with_outbox("renamed while running", PLAIN).await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.execute("alter table o rename to aside").await?;
    relay.wait_log("public.o was renamed to public.aside", LIMIT).await?;
    env.wait_message(&env.write_event_into("aside").await?).await?;
    env.execute("create table o (like aside including all); alter publication p add table o").await?;
    env.wait_acknowledged().await?;
    env.write_event_into("aside").await?;
    relay.wait_metric("postrider_events_ignored_total", &[("op", "other_table")], 1.0).await?;
    env.execute("alter table o rename to x; insert into x default values; alter table x rename to o").await?;
    env.wait_messages(&env.ids_in("o").await?).await?;
    assert_eq!(env.gap_causes().await?, "");
    relay.expect_drain().await
}

/// While the table `o` is missing, a check of the coverage waits for the advisory lock that is named after its mode. It
/// also reports a change, so that the relay goes on to record the coverage.
const PAUSE_CHECKS: &str = "
    alter function postrider.check_coverage set schema public;
    create function postrider.check_coverage(slot text, tables text[] = null, mode text = 'read', publication text = null)
    returns jsonb language plpgsql as $$ begin
        perform pg_advisory_xact_lock(hashtext(mode)) where to_regclass('public.o') is null;
        return public.check_coverage(slot, tables, mode, publication)
            || case when mode = 'read' and to_regclass('public.o') is null then jsonb_build_object('changed', true) else '{}' end;
    end $$";

#[tokio::test]
async fn a_table_that_is_replaced_during_a_check_is_not_taken_for_dropped() -> Result<()> {
    let env = with_outbox("replaced during a check", PLAIN).await?;
    env.execute(PAUSE_CHECKS).await?;
    let mut relay = env.start_relay().await?;
    for mode in ["read", "stream"] {
        env.execute(&format!(
            "select pg_advisory_lock(hashtext('{mode}')); alter table o rename to o_{mode}"
        ))
        .await?;
        let waiting = "select count(*)::text from pg_stat_activity where datname = current_database() and wait_event = 'advisory'";
        eventually("a check to pause", LIMIT, async || Ok((env.text(waiting).await? != "0").then_some(())))
            .await?;
        env.execute(&format!(
            "create table o (like o_{mode} including all); alter publication p add table o"
        ))
        .await?;
        env.execute("select pg_advisory_unlock_all()").await?;
        env.wait_acknowledged().await?;
        env.wait_message(&env.write_event_into("o").await?).await?;
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn an_unlogged_partition_stops_the_relay_and_keeps_its_rows() -> Result<()> {
    let mut env = with_outbox("unlogged partition", PARTITIONED).await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.execute(
        "create unlogged table fast partition of o default; insert into o (aggregate_type) values ('x')",
    )
    .await?;
    let error =
        wait_fatal_error(&mut relay, &["the partition public.fast of the table public.o is unlogged"])
            .await?;
    expect(&env.admin, PRUNE, 1).await?;
    env.apply_fixes(&error).await?;
    env.expect_repairable_gap("not_logged", "fast").await
}

#[tokio::test]
async fn foreign_partitions_and_published_parents_stop_the_relay() -> Result<()> {
    for (change, message) in [
        (
            "create foreign data wrapper w; create server s foreign data wrapper w;
          create foreign table remote partition of o default server s",
            "public.remote of the table public.o is a foreign table",
        ),
        (
            "create table parent (like o) partition by list (event_type);
          alter table parent attach partition o default; alter publication p add table parent",
            "published under the name of its parent",
        ),
    ] {
        let env = with_outbox("not streamed", PARTITIONED).await?;
        env.execute(change).await?;
        let (_, log) = expect(&env.program, "run", 1).await?;
        assert!(log.contains(message), "{log}");
    }
    Ok(())
}

#[tokio::test]
async fn inheritance_children_are_reported_and_can_be_added() -> Result<()> {
    let mut env = with_outbox("inheritance", PLAIN).await?;
    env.execute("grant select on o to RELAY_ROLE").await?;
    env.execute("create table child () inherits (o); insert into child default values").await?;
    let message = "inherit from an outbox table are not read: public.child";
    assert!(expect(&env.program, "doctor", 0).await?.0.contains(message));
    let mut relay = env.start_relay().await?;
    relay.wait_log(message, LIMIT).await?;
    expect(&env.admin, PRUNE, 0).await?;
    relay.expect_drain().await?;
    env.execute("alter publication p add table child").await?;
    env.set("outbox.table", "public.o,public.child");
    env.expect_repairable_gap("table_added", "child").await
}

#[tokio::test]
async fn rows_of_an_added_table_are_kept_until_published_or_skipped() -> Result<()> {
    for choice in ["publish", "skip"] {
        let mut env = with_outbox("second table", PLAIN).await?;
        env.execute("create table second (like o including all)").await?;
        let ids = [env.write_event_into("second").await?];
        env.execute("alter publication p add table second").await?;
        env.set("outbox.table", "public.o,public.second");
        assert!(expect(&env.admin, "init", 0).await?.1.contains("public.second had rows before"));
        env.catch_up_and_prune().await?;
        assert_eq!(env.ids_in("second").await?, ids);
        expect(&env.admin, &format!("init --existing {choice}"), 0).await?;
        if choice == "publish" {
            env.wait_messages(&ids).await?;
        }
        let mut relay = env.start_relay().await?;
        env.prune_until("second", &[]).await?;
        env.expect_empty_queue().await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_advice_for_a_dropped_table_keeps_the_others() -> Result<()> {
    let setup = ["a", "b", "c"].map(|schema| format!("create schema {schema}; grant usage on schema {schema} to public; create table {schema}.o {COLUMNS};"));
    let mut env =
        TestEnv::with_tables("dropped", &setup.concat(), &[("outbox.table", "a.o,b.o,c.o")]).await?;
    let pending = env.write_event_into("b.o").await?;
    env.execute("drop table b.o").await?;
    let error = expect_fatal_error(&env.program, &["the table b.o does not exist"]).await?;
    assert_eq!(error.fixes, ["set outbox.table = ['a.o', 'c.o']"]);
    env.set("outbox.table", "a.o,c.o");
    env.catch_up_and_prune().await?;
    env.wait_message(&pending).await.map(drop)
}
