//! How a gap is reported, repaired and dismissed.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testenv::{Postgres, PostgresOptions, Stop};

use super::{HIDE_ONE, PLAIN, PRUNE, with_outbox};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect, wait_fatal_error};

#[tokio::test]
async fn a_gap_is_reported_everywhere_until_it_is_dismissed() -> Result<()> {
    let mut env = with_outbox("reported", PLAIN).await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.execute(HIDE_ONE).await?;
    let message = "has a gap (the publication of public.o was changed)";
    relay.wait_log(message, LIMIT).await?;
    relay.wait_metric("postrider_gaps", &[], 1.0).await?;
    assert_eq!(relay.status().await?["gaps"], 1);
    for command in ["status", "doctor", "recover --dry-run"] {
        let (output, _) = expect(&env.admin, command, 0).await?;
        assert!(output.contains(message), "{command}: {output}");
    }
    assert!(expect(&env.admin, PRUNE, 0).await?.0.contains("has a gap"));
    expect(&env.admin, "recover --dismiss", 2).await?;
    assert_eq!(env.gap_causes().await?, "publication_changed");
    expect(&env.admin, "recover --dismiss --yes", 0).await?;
    relay.wait_metric("postrider_gaps", &[], 0.0).await?;
    env.prune_until("o", &[]).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_relay_that_becomes_a_standby_stops_reporting_the_gap() -> Result<()> {
    let mut env = with_outbox("former active", PLAIN).await?;
    env.set("recover.auto", "false");
    let mut first = env.start_relay().await?;
    env.execute(HIDE_ONE).await?;
    first.wait_metric("postrider_gaps", &[], 1.0).await?;
    let mut second = RelayProcess::start(&env.program)?;
    second.wait_reason("standby", LIMIT).await?;

    first.signal(Signal::SIGSTOP)?;
    // This ends the walsender, and any transaction that the first relay has open.
    env.execute(
        "select pg_terminate_backend(pid) from pg_stat_activity
         where datname = current_database() and usename = 'RELAY_ROLE'",
    )
    .await?;
    second.wait_ready(LIMIT).await?;
    first.signal(Signal::SIGCONT)?;
    first.wait_reason("standby", LIMIT).await?;

    second.wait_metric("postrider_gaps", &[], 1.0).await?;
    first.wait_metric("postrider_gaps", &[], 0.0).await?;
    first.wait_metric("postrider_slot_retained_bytes", &[], 0.0).await
}

#[tokio::test]
async fn a_gap_lasts_until_the_printed_fix_is_applied() -> Result<()> {
    let mut env = with_outbox("printed fix", PLAIN).await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.execute("alter publication p drop table o").await?;
    let error = wait_fatal_error(&mut relay, &["does not cover the table public.o"]).await?;
    env.write_event_into("o").await?;
    expect(&env.admin, "recover --dismiss --yes", 1).await?;
    env.apply_fixes(&error).await?;
    env.expect_repairable_gap("publication_changed", "o").await
}

#[tokio::test]
async fn rows_stay_in_their_gap_through_later_changes() -> Result<()> {
    for change in [
        "update o set payload = '1'",
        "alter table o alter occurred_at type timestamptz using now() + interval '1 day'",
        "alter table o rename to old; create table o (like old including all); alter publication p add table o",
        "select pg_drop_replication_slot(slot) from postrider.relay",
    ] {
        let env = with_outbox("later changes", PLAIN).await?;
        env.execute(HIDE_ONE).await?;
        let ids = env.ids_in("o").await?;
        env.catch_up_and_prune().await?;
        env.execute("update postrider.relay set confirmed_xid = pg_current_xact_id()").await?;
        env.execute(change).await?;
        expect(&env.admin, "recover", 0).await?;
        env.wait_messages(&ids).await?;
    }
    Ok(())
}

#[tokio::test]
async fn unsent_rows_of_a_replaced_table_are_recovered() -> Result<()> {
    for (publish, slot_is_lost) in [("set table n", false), ("add table n", true)] {
        let env = with_outbox("replaced table", PLAIN).await?;
        env.execute(&format!("create table n (like o including all); alter publication p {publish}")).await?;
        let id = env.write_event_into("o").await?;
        env.execute("alter table o rename to old; alter table n rename to o").await?;
        expect(&env.admin, "init", 0).await?;
        if slot_is_lost {
            expect(&env.admin, "slot drop --yes", 0).await?;
        }
        expect(&env.admin, "recover", 0).await?;
        assert_eq!(env.next_message().await?.message_id(), id);
        assert_eq!(env.gap_causes().await?, "");
    }
    Ok(())
}

#[tokio::test]
async fn recover_waits_for_a_transaction_that_inserted_during_the_gap() -> Result<()> {
    let env = with_outbox("open writer", PLAIN).await?;
    let writer = env.sql().await?;
    env.execute("alter publication p drop table o").await?;
    writer.batch_execute("begin; insert into o default values").await?;
    env.execute("alter publication p add table o").await?;
    assert!(expect(&env.admin, "recover --wait 1", 1).await?.1.contains("are still open"));
    writer.batch_execute("commit").await?;
    env.expect_repairable_gap("publication_changed", "o").await
}

#[tokio::test]
async fn recover_can_include_rows_whose_filter_column_has_changed() -> Result<()> {
    let mut env =
        with_outbox("filtered", &format!("{PLAIN}; alter table o add state text default 'new'")).await?;
    env.set("outbox.only", "state=new");
    env.execute(&format!("{HIDE_ONE}; update o set state = 'done'")).await?;
    expect(&env.admin, "recover --include-filtered", 0).await?;
    assert_eq!([env.next_message().await?.message_id()], *env.ids_in("o").await?);
    Ok(())
}

#[tokio::test]
async fn frozen_rows_older_than_two_billion_transactions_are_not_resent() -> Result<()> {
    let settings = vec![("autovacuum".to_owned(), "off".to_owned())];
    let mut server =
        Postgres::start(PostgresOptions { fsync: false, settings, ..PostgresOptions::default() }).await?;
    let mut env = TestEnv::on_server(&server, "frozen").await?;
    env.write_event().await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    expect(&env.admin, "slot forget --yes", 0).await?;
    env.execute("vacuum freeze").await?;
    server.connect("postgres").await?.batch_execute("vacuum freeze").await?;
    server.stop(Stop::Fast).await?;
    let next = (3_u64 << 30).to_string();
    let reset =
        server.program("pg_resetwal").args(["-x", &next, "-u", &next]).arg(server.data_folder()).output()?;
    ensure!(reset.status.success(), "{reset:?}");
    server.start_again().await?;
    env.sql = env.sql().await?;
    assert_eq!(env.text("select (age(xmin) < 0)::text from postrider.outbox").await?, "true");
    expect(&env.admin, "init --existing skip", 0).await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    let missed = env.write_event().await?;
    expect(&env.admin, "recover", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), missed);
    env.expect_empty_queue().await
}
