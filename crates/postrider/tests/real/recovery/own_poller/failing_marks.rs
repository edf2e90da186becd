//! Marks and receipts that cannot be written are reported, and cost the database little.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::preparation::{use_status, with_rows};
use super::receipts::set_up;
use super::wait_ids;
use crate::support::{LIMIT, RelayProcess, expect};

#[tokio::test]
async fn healthy_rows_among_a_thousand_failing_ones_are_marked_with_few_failed_statements() -> Result<()> {
    let mut env = with_rows("failure budget", "(0, 2)").await?;
    // A sequence counts the failed statements, because it is not rolled back. The errors in a DO block are caught.
    env.execute(
        "create sequence failures; grant usage on sequence failures to public;
         create function refuse() returns trigger language plpgsql as $$ declare callers text; begin
           get diagnostics callers = pg_context;
           perform nextval('public.failures') where callers not like '%inline_code_block%';
           raise 'the time is missing';
         end $$;
         create constraint trigger refuse after update on events initially deferred
           for each row when (new.id % 11 <> 0) execute function refuse()",
    )
    .await?;
    use_status(&mut env);
    set_up(&env).await?;
    let (relay, started) = (env.start_relay().await?, Instant::now());
    env.execute("insert into events select generate_series(1, 1100)").await?;
    relay.wait_log("the time is missing", LIMIT).await?;
    wait_ids(&env, "events where id % 11 = 0 and status <> 2", "").await?;
    relay.wait_metric("postrider_unmarked_rows", &[], 1000.0).await?;
    let failures: u64 = env.text("select last_value::text from failures").await?.parse()?;
    let passes = started.elapsed().as_secs() / 2 + 1;
    ensure!(failures <= 24 * passes, "{failures} statements have failed in at most {passes} passes");
    env.execute("drop trigger refuse on events").await?;
    wait_ids(&env, "events where status <> 2", "").await
}

#[tokio::test]
async fn a_waiting_receipt_does_not_queue_behind_failed_ones() -> Result<()> {
    let mut env = with_rows("failed backlog", "(1, 0)").await?;
    use_status(&mut env);
    // The receipt of a row that is given up begins as a waiting one.
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    // The trigger keeps a full batch of failed receipts ahead of it, as a large backlog would.
    env.execute(
        "insert into postrider.receipt (slot, retry_at, error, row_key)
         select slot, now() - interval '1 hour', 'refused',
           jsonb_build_object('table', 'other', 'oid', 0, 'key', jsonb_build_object('id', n::text), 'hash', '0')
         from postrider.relay, generate_series(1, 1000) n;
         create function keep() returns trigger language plpgsql as 'begin return null; end';
         create trigger keep before update on postrider.receipt
           for each row when (old.error = 'refused') execute function keep()",
    )
    .await?;
    let _relay = env.start_relay().await?;
    wait_ids(&env, "events where status = 2", "1").await?;
    assert_eq!(env.text("select count(error)::text from postrider.receipt").await?, "1000");
    Ok(())
}

#[tokio::test]
async fn a_missing_grant_on_the_receipts_is_reported_and_loses_none() -> Result<()> {
    let mut env = with_rows("receipt grant", "(1, 0)").await?;
    env.execute("alter table events add due timestamptz; update events set due = 'infinity'").await?;
    use_status(&mut env);
    env.set("outbox.due", "due");
    env.set("outbox.only", "live=true");
    set_up(&env).await?;
    env.execute("revoke all on postrider.receipt from RELAY_ROLE").await?;
    ensure!(expect(&env.program, "doctor", 1).await?.0.contains("grant insert on postrider.receipt"));
    let mut relay = env.start_relay().await?;
    let grant = &env.with_roles("grant select, insert, update, delete on postrider.receipt to RELAY_ROLE");
    relay.wait_log(grant, LIMIT).await?;
    expect(&env.admin, "scheduled send --all", 0).await?;
    // An inference would mark the filtered row.
    env.execute("insert into events (id, live) values (2, false), (3, true)").await?;
    env.execute("update events set live = true").await?;
    env.wait_message("3").await?;
    relay.wait_reason("postgres", LIMIT).await?;
    env.execute(grant).await?;
    wait_ids(&env, "events where status = 2", "1 3").await?;
    relay.expect_drain().await?;
    wait_ids(&env, "events where status = 0", "2").await
}

#[tokio::test]
async fn a_standby_is_not_ready_without_the_grant_on_the_receipts() -> Result<()> {
    let mut env = with_rows("standby receipts", "(0, 2)").await?;
    use_status(&mut env);
    set_up(&env).await?;
    let _active = env.start_relay().await?;
    env.execute("revoke insert on postrider.receipt from RELAY_ROLE").await?;
    let mut standby = RelayProcess::start(&env.program)?;
    let grant = &env.with_roles("grant select, insert, update, delete on postrider.receipt to RELAY_ROLE");
    standby.wait_log("this standby could not take over", LIMIT).await?;
    standby.wait_log(grant, LIMIT).await?;
    standby.wait_reason("postgres", LIMIT).await?;
    assert_eq!(standby.get("/readyz?standby=ok").await?.status, 503);
    env.execute(grant).await?;
    standby.wait_reason("standby", LIMIT).await
}
