//! Rows are marked by their keys. The model test combines that with the other features.

use anyhow::{Result, ensure};
use testenv::{Source, eventually};

use super::preparation::{received, use_status, with_rows};
use super::wait_ids;
use crate::support::{LIMIT, TestEnv, command, expect};

pub(super) async fn set_up(env: &TestEnv) -> Result<()> {
    expect(&env.admin, "init --existing publish", 0).await?;
    env.grant().await
}

#[tokio::test]
async fn a_row_that_cannot_be_marked_holds_up_no_other_and_is_reported() -> Result<()> {
    for key in ["", ", drop constraint events_pkey"] {
        let mut env = with_rows("unmarkable", "(0, 2)").await?;
        env.execute(&format!(
            "alter table events add constraint unlucky check (id <> 13 or status <> 2), add ms bigint, add worker text default 'a',
               add note text {key}"
        )).await?;
        use_status(&mut env);
        env.set("outbox.published_also", "ms::epoch_ms=now(),worker=null,note='it''s sent'");
        set_up(&env).await?;
        let mut relay = env.start_relay().await?;
        env.execute("insert into events select generate_series(1, 30)").await?;
        wait_ids(
            &env,
            "events where (status = 2 and ms > 1e12 and worker is null and note = 'it''s sent') is not true",
            "0 13",
        )
        .await?;
        relay.wait_metric("postrider_unmarked_rows", &[], 1.0).await?;
        relay.expect_drain().await?;
        let last_line = relay.log().pop().unwrap_or_default();
        for report in [
            last_line,
            command(&env.program, "status").await?.stdout,
            command(&env.program, "doctor").await?.stdout,
        ] {
            ensure!(report.contains("1 delivered row") && report.contains("unlucky"), "{report}");
        }
        env.execute("alter table events drop constraint unlucky").await?;
        let _relay = env.start_relay().await?;
        wait_ids(&env, "events where status <> 2", "").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_receipt_deletes_no_other_row_with_the_same_id_or_key() -> Result<()> {
    let mut env = with_rows("same key", "(0, 0)").await?;
    env.execute("alter table events drop constraint events_pkey, add tenant text default 'é', add primary key (tenant, id)").await?;
    env.set("outbox.delete_published", "true");
    env.set("outbox.only", "live=true");
    set_up(&env).await?;
    // The first three rows are sent. Each has a namesake that is quarantined or filtered. The last row gets a payload
    // that is not sent.
    env.execute(
        "begin; grant delete on events to public;
         insert into events values (1), (2), (3), (4); delete from events where id in (2, 3);
         insert into events (tenant, id, event_type, live) values ('b', 1, null, true), ('é', 2, null, true), ('é', 3, 'a', false);
         commit; update events set payload = '2' where id = 4",
    ).await?;
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "events", "1 2 3 4").await?;
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    wait_ids(&env, "events", "3 4").await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    assert_eq!(received(&env).await?, "0 1 2 3 4");

    env.set("outbox.only", "");
    let mut relay = env.start_relay().await?;
    relay.wait_log("has unsent rows", LIMIT).await?;
    // An open transaction of another test delays the proof that the relay has passed the row.
    eventually("find to report the row as unknown", LIMIT, async || {
        Ok(command(&env.admin, "find --id 3").await?.stdout.contains("unknown").then_some(()))
    })
    .await?;
    expect(&env.admin, "replay --id 3 --id 4", 0).await?;
    wait_ids(&env, "events", "").await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn marking_reads_only_the_rows_of_its_events_and_ignores_open_transactions() -> Result<()> {
    let mut env = with_rows("cost of marks", "(0, 2)").await?;
    env.execute("insert into events select generate_series(100, 20000), 2; analyze events").await?;
    use_status(&mut env);
    set_up(&env).await?;
    // A session has reported its statistics by the time that it ends.
    let rows_read = async || {
        let sessions = "select count(*)::text from pg_stat_activity
            where datname = current_database() and application_name like 'postrider%'";
        eventually("the sessions to end", LIMIT, async || {
            Ok((env.text(sessions).await? == "0").then_some(()))
        })
        .await?;
        // PostgreSQL 14 shows statistics that are up to 500 ms old.
        env.execute("select pg_sleep(1) where current_setting('server_version_num')::int < 150000").await?;
        let read =
            "select (seq_tup_read + idx_tup_fetch)::text from pg_stat_user_tables where relname = 'events'";
        anyhow::Ok(env.text(read).await?.parse::<u64>()?)
    };
    let before = rows_read().await?;
    let mut relay = env.start_relay().await?;
    let other = env.scope.connect().await?;
    other.batch_execute("begin; select pg_current_xact_id()").await?;
    env.execute("insert into events select generate_series(1, 10)").await?;
    wait_ids(&env, "events where id = 10 and status = 2", "10").await?;
    other.batch_execute("commit").await?;
    relay.expect_drain().await?;
    let read = rows_read().await? - before;
    ensure!(read < 10_000, "{read} rows were read");
    Ok(())
}

#[tokio::test]
async fn an_event_is_delivered_but_not_acknowledged_until_its_receipt_is_stored() -> Result<()> {
    let mut env = with_rows("no receipt", "(0, 2)").await?;
    use_status(&mut env);
    set_up(&env).await?;
    env.execute("alter table postrider.receipt add constraint frozen check (false)").await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events values (1)").await?;
    env.wait_message("1").await?;
    relay.wait_reason("postgres", LIMIT).await?;
    relay.kill().await?;
    env.execute("alter table postrider.receipt drop constraint frozen").await?;
    let _relay = env.start_relay().await?;
    wait_ids(&env, "events where status <> 2", "").await
}

#[tokio::test]
async fn a_filtered_row_is_not_given_up_if_the_filter_is_removed_before_its_turn() -> Result<()> {
    let mut env = with_rows("wider filter", "(1, 0), (2, 0)").await?;
    env.execute("update events set live = id = 1").await?;
    use_status(&mut env);
    env.set("outbox.only", "live=true");
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    // This keeps the receipts, as a large backlog would.
    env.execute(
        "create function keep() returns trigger language plpgsql as 'begin return null; end';
         create trigger keep before delete on postrider.receipt for each row execute function keep()",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "events where status = 2", "1").await?;
    relay.expect_drain().await?;
    assert_eq!(env.text("select count(*)::text from postrider.receipt").await?, "2");
    env.execute("drop trigger keep on postrider.receipt").await?;
    env.set("outbox.only", "");
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    assert_eq!(env.text("select status::text from events where id = 2").await?, "0");
    Ok(())
}

/// The records are given the form that each release has left: the first row was left out, the second is a stored timer.
#[tokio::test]
async fn marking_continues_on_the_records_of_earlier_releases() -> Result<()> {
    for skipped in ["null", "jsonb_path_query_array(skipped, '$[*] ? (!exists (@.marks))')"] {
        let mut env = with_rows("earlier marks", "(1, 0), (2, 0)").await?;
        env.execute(
            "alter table events add sent_at timestamptz, add due timestamptz;
             update events set live = id > 1, due = 'infinity'",
        )
        .await?;
        for (key, value) in [("published_at", "sent_at"), ("due", "due"), ("only", "live=true")] {
            env.set(&format!("outbox.{key}"), value);
        }
        set_up(&env).await?;
        env.execute(&format!(
            "update postrider.relay set skipped = {skipped}; update postrider.quarantine set row_key = null"
        ))
        .await?;
        env.set("outbox.only", "");
        let mut relay = env.start_relay().await?;
        env.execute("insert into events values (3)").await?;
        wait_ids(&env, "events where sent_at is not null", "3").await?;
        expect(&env.admin, "scheduled send --all", 0).await?;
        wait_ids(&env, "events where sent_at is null", "1").await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn doctor_names_what_an_unusual_key_or_a_local_time_needs() -> Result<()> {
    let mut env = with_rows("unusual key", "(0, 2)").await?;
    env.execute(&format!(
        r#"create schema extensions; create extension citext schema extensions; alter database {} set timezone = 'JST-9';
           alter table events add name extensions.citext default 'A', add path jsonb default '{{"a": "b"}}', add sent_at timestamp,
             drop constraint events_pkey, add primary key (name, path, id)"#,
        env.name()
    ))
    .await?;
    env.set("outbox.published_at", "sent_at");
    set_up(&env).await?;
    let report = command(&env.program, "doctor").await?.stdout;
    ensure!(report.contains("PR-131") && report.contains("grant usage on schema extensions"), "{report}");
    let relay = env.start_relay().await?;
    env.execute("insert into events values (1)").await?;
    relay.wait_log("grant usage on schema extensions", LIMIT).await?;
    env.execute("grant usage on schema extensions to RELAY_ROLE").await?;
    wait_ids(&env, "events where sent_at is not null", "0 1").await
}

#[tokio::test]
async fn a_table_that_init_has_added_is_marked_before_the_relay_lists_it() -> Result<()> {
    let mut env = with_rows("followed marks", "(0, 2)").await?;
    use_status(&mut env);
    set_up(&env).await?;
    let _relay = env.start_relay().await?;
    env.execute("create sequence ids; alter table events alter id set default nextval('ids')").await?;
    env.execute("create table added (like events including all); grant select, update on added to public")
        .await?;
    if Source::selected() == Source::Wal {
        env.execute(&format!("alter publication {} add table added", env.name())).await?;
    }
    expect(&env.admin.clone().set("outbox.table", "events,added"), "init", 0).await?;
    env.execute("insert into added values (1)").await?;
    wait_ids(&env, "added where status = 2", "1").await
}
