//! Whatever was tried beside a poller, replacing it sends exactly its unfinished rows, or refuses with steps that work.

use anyhow::{Result, ensure};
use testenv::{Scope, Source, eventually};

use super::wait_ids;
use crate::support::{LIMIT, TestEnv, command, expect, expect_fatal_error};

/// A table whose numeric status is 0 for a new row, 1 for a claimed one, and 2 for a sent one.
pub(super) async fn with_rows(test: &str, rows: &str) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    env.execute(&format!(
        "create table events (id int primary key, status int not null default 0, event_type text default 'placed',
           payload json default '1', live boolean default true);
         grant select, update on events to public;
         insert into events (id, status) values {rows}"
    ))
    .await?;
    env.set("outbox.table", "events");
    env.set("outbox.ordered", "false");
    Ok(env)
}

pub(super) fn use_status(env: &mut TestEnv) {
    for (key, value) in [("published_at", "status"), ("published_value", "2"), ("unpublished_values", "0,1")]
    {
        env.set(&format!("outbox.{key}"), value);
    }
}

/// Empties the queue, and returns the sorted ids of its messages.
pub(super) async fn received(env: &TestEnv) -> Result<String> {
    let mut ids = Vec::new();
    while let Some(message) = env.queue.take().await? {
        ids.push(message.message_id().to_owned());
    }
    ids.sort();
    Ok(ids.join(" "))
}

/// Checks that the replacement is refused with `phrase`, and applies the printed steps.
async fn start_over(env: &TestEnv, phrase: &str) -> Result<()> {
    let (_, refusal) = expect(&env.admin, "init --existing publish", 1).await?;
    ensure!(refusal.contains(phrase), "{refusal}");
    for step in refusal.lines().filter_map(|line| line.strip_prefix("  cure: ")) {
        env.apply_fix(step).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_prepared_relay_does_not_repeat_what_the_poller_has_sent_since() -> Result<()> {
    let mut env = with_rows("prepared", "(1, 2), (2, 0), (3, 0)").await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    env.execute(
        "insert into events values (4), (5), (6); update events set status = 2 where id in (2, 4, 5)",
    )
    .await?;
    env.execute("update events set status = 1 where id = 6").await?;
    use_status(&mut env);
    let error = expect_fatal_error(&env.program, &["would repeat events"]).await?;
    env.apply_fixes(&error).await?;
    assert_eq!(received(&env).await?, "3 6");
    assert_eq!(env.text("select count(*)::text from events where status <> 2").await?, "0");

    // The team goes back without removing the relay, and takes over again later.
    expect(&env.admin, "init --existing publish", 0).await?;
    env.execute("insert into events values (7), (8), (9); update events set status = 2 where id < 9").await?;
    start_over(&env, "already marked or deleted").await?;
    assert_eq!(received(&env).await?, "9");
    Ok(())
}

#[tokio::test]
async fn older_rows_are_marked_only_after_they_are_sent_or_given_up() -> Result<()> {
    for gives_up in [false, true] {
        let mut env = with_rows("older rows", "(1, 0), (2, 0)").await?;
        if gives_up {
            // Neither a local time nor the lack of any time may make the claimed row look new.
            env.execute("alter table events add occurred_at timestamp; update events set occurred_at = now() at time zone 'JST-9'")
                .await?;
        }
        // Up to release 0.13, a plain `init` left the rows undecided.
        expect(&env.admin, "init --existing skip", 0).await?;
        env.execute(r#"update postrider.relay set skipped = replace(skipped::text, 'given_up": true', 'given_up": false')::jsonb"#).await?;
        if gives_up {
            env.execute("alter table events alter occurred_at set default (now() at time zone 'JST-9')")
                .await?;
        }
        env.grant().await?;
        env.execute("update events set status = 1 where id = 2").await?;
        use_status(&mut env);
        let mut relay = env.start_relay().await?;
        relay.wait_log("has unsent rows that may be older than the relay", LIMIT).await?;
        env.execute("insert into events values (3)").await?;
        wait_ids(&env, "events where status = 2", "3").await?;
        assert_eq!(received(&env).await?, "3");
        if gives_up {
            expect(&env.admin, "init --existing skip", 0).await?;
        }
        relay.expect_drain().await?;
        if !gives_up {
            wait_ids(&env, "events where status = 2", "3").await?;
            start_over(&env, "was created without --existing publish").await?;
        }
        wait_ids(&env, "events where status = 2", "1 2 3").await?;
        assert_eq!(received(&env).await?, if gives_up { "" } else { "1 2" });
    }
    Ok(())
}

#[tokio::test]
async fn a_row_that_was_left_out_is_not_marked_when_it_is_selected_later() -> Result<()> {
    // The first row fails, or does not match the filter, during the replacement.
    for (row, change, setting) in [
        ("status = 9", "update events set status = 0 where id = 1", ("outbox.only", "live=true")),
        ("status = 9", "", ("outbox.unpublished_values", "0,1,9")),
        ("live = false", "", ("outbox.only", "")),
    ] {
        let mut env = with_rows("selected later", "(1, 0), (2, 0)").await?;
        env.execute(&format!("update events set {row} where id = 1")).await?;
        use_status(&mut env);
        env.set("outbox.only", "live=true");
        expect(&env.admin, "init --existing publish", 0).await?;
        env.grant().await?;
        env.execute(&format!("{change}; insert into events values (3)")).await?;
        env.set(setting.0, setting.1);
        let mut relay = env.start_relay().await?;
        relay.wait_log("has unsent rows that may be older than the relay", LIMIT).await?;
        env.wait_message("3").await?;
        relay.expect_drain().await?;
        let marked = "select string_agg(id::text, ' ' order by id) from events where status = 2";
        assert_eq!(env.text(marked).await?, "2 3", "{row}, {setting:?}");
    }
    Ok(())
}

#[tokio::test]
async fn settings_that_would_leave_out_unsent_rows_are_refused() -> Result<()> {
    let mut env = with_rows("left out", "(1, 2), (2, 2), (3, 1), (4, 0)").await?;
    let (config, _) = expect(&env.admin, "config --from-table events", 0).await?;
    ensure!(config.contains("# published_value = 2\n# unpublished_values = [0, 1]\n"), "{config}");
    for (filter, phrase) in [
        ("status=0", "look unsent: 1 with status=1"),
        ("live=new", "would ignore every event"),
        ("event_type=pla*", "has no patterns"),
        ("event_type=PLACED", "did you mean event_type=placed?"),
    ] {
        let program = env.admin.clone().set("outbox.only", filter);
        for command in ["preview", "init --existing publish"] {
            let (_, refusal) = expect(&program, command, 1).await?;
            ensure!(refusal.contains(phrase), "{command} with {filter}: {refusal}");
        }
    }
    let report = command(&env.admin.clone().set("outbox.only", "status=0"), "doctor").await?;
    ensure!(report.stdout.contains("looks like a poller's status"), "{report}");
    use_status(&mut env);
    for (values, phrase) in [("0", "would not send: 1 with status=1"), ("new", "which no row can have")] {
        let program = env.admin.clone().set("outbox.unpublished_values", values);
        let (_, refusal) = expect(&program, "init --existing publish", 1).await?;
        ensure!(refusal.contains(phrase), "{values}: {refusal}");
    }
    env.set("outbox.only", "live = yes, event_type=paid, event_type=placed");
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(received(&env).await?, "3 4");
    Ok(())
}

#[tokio::test]
async fn rows_without_a_subscriber_do_not_delay_a_backfill() -> Result<()> {
    for (unrouted, outcome, unmarked) in
        [("key", "60 in quarantine", "60"), ("drop", "60 dropped because no queue is bound", "0")]
    {
        let mut env = with_rows("no subscriber", "(0, 2)").await?;
        env.execute(
            "insert into events (id, event_type)
             select n, case when n > 240 then 'unwanted' else 'placed' end from generate_series(1, 300) n",
        )
        .await?;
        env.queue.unbind(env.name(), "#").await?;
        env.queue.bind(env.name(), "*.placed").await?;
        use_status(&mut env);
        env.set("quarantine.unrouted", unrouted);
        // A single retry would exceed the time limit of the command.
        env.set("retry.first_ms", "600000");
        env.set("retry.max_ms", "600000");
        let (printed, _) = expect(&env.admin, "init --existing publish", 0).await?;
        ensure!(printed.contains(&format!("existing rows: 240 sent, {outcome}")), "{printed}");
        assert_eq!(env.text("select count(*)::text from events where status <> 2").await?, unmarked);
    }
    Ok(())
}

#[tokio::test]
async fn a_backfill_that_reaches_no_queue_fails_and_deletes_nothing() -> Result<()> {
    let mut env = with_rows("wrong route", "(0, 0)").await?;
    env.execute("insert into events select generate_series(1, 449); grant delete on events to public")
        .await?;
    env.queue.unbind(env.name(), "#").await?;
    env.set("outbox.delete_published", "true");
    env.set("quarantine.unrouted", "drop");
    let (_, refusal) = expect(&env.admin, "init --existing publish", 1).await?;
    ensure!(refusal.contains("none of the existing rows has reached a queue (450"), "{refusal}");
    env.grant().await?;
    expect_fatal_error(&env.program, &["init --existing skip"]).await?;
    assert_eq!(env.text("select count(*)::text from events").await?, "450");
    env.queue.bind(env.name(), "*.placed").await?;
    ensure!(expect(&env.admin, "init --existing publish", 0).await?.0.contains("450 sent"));
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (id, event_type) values (500, 'unwanted'), (501, 'unwanted')").await?;
    relay.wait_log("every event so far was dropped", LIMIT).await?;
    assert_eq!(relay.count_lines("event.unwanted"), 1);
    wait_ids(&env, "events", "").await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn an_interrupted_backfill_without_a_route_leaves_no_receipt_and_is_not_continued() -> Result<()> {
    let mut env = with_rows("interrupted route", "(0, 0)").await?;
    env.execute("insert into events select generate_series(1, 19999); grant delete on events to public")
        .await?;
    env.queue.unbind(env.name(), "#").await?;
    env.set("outbox.delete_published", "true");
    env.set("quarantine.unrouted", "drop");
    let slow =
        env.admin.clone().set("limits.events_per_second", "2000").set("limits.in_flight_events", "500");
    let mut init = slow.start(&["init", "--existing", "publish"])?;
    let receipt = async || Ok(env.text("select id::text from postrider.receipt limit 1").await.ok());
    eventually("a receipt", LIMIT, receipt).await?;
    assert_eq!(init.terminate(LIMIT).await?.code(), Some(1), "{}", init.log_text());
    env.grant().await?;
    expect_fatal_error(&env.program, &["init --existing skip"]).await?;
    assert_eq!(env.text("select count(*)::text from postrider.receipt").await?, "0");
    assert_eq!(env.text("select count(*)::text from events").await?, "20000");
    Ok(())
}

#[tokio::test]
async fn the_backlog_of_an_added_table_is_not_deleted_if_it_reaches_no_queue() -> Result<()> {
    let mut env = with_rows("added route", "(1, 0)").await?;
    env.set("outbox.delete_published", "true");
    env.set("quarantine.unrouted", "drop");
    expect(&env.admin, "init --existing publish", 0).await?;
    env.queue.unbind(env.name(), "#").await?;
    env.execute("create sequence ids; alter table events alter id set default nextval('ids')").await?;
    env.execute("create table added (like events including all); insert into added values (2), (3)").await?;
    if Source::selected() == Source::Wal {
        env.execute(&format!("alter publication {} add table added", env.name())).await?;
    }
    env.set("outbox.table", "events,added");
    let (_, refusal) = expect(&env.admin, "init --existing publish", 1).await?;
    ensure!(refusal.contains("none of the existing rows has reached a queue"), "{refusal}");
    assert_eq!(env.text("select count(*)::text from added").await?, "2");
    env.queue.bind(env.name(), "#").await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(received(&env).await?, "1 2 3");
    Ok(())
}

#[tokio::test]
async fn a_repeated_init_keeps_the_pending_events_after_a_switch_to_polling() -> Result<()> {
    let mut env = with_rows("switched init", "(1, 0)").await?;
    use_status(&mut env);
    expect(&env.admin, "init --existing publish", 0).await?;
    expect(&env.admin, "init --source polling", 0).await?;
    env.execute("insert into events values (2); delete from events where id = 2").await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    env.grant().await?;
    let mut relay = env.start_relay().await?;
    env.wait_message("2").await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_relay_that_has_run_keeps_its_pending_events_when_its_source_is_replaced() -> Result<()> {
    let mut env = with_rows("replaced source", "(0, 2)").await?;
    use_status(&mut env);
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    env.start_relay().await?.expect_drain().await?;
    let drop_slot = format!("slot drop {} --yes", env.name());
    let replacements: [&[&str]; 4] = [
        &["init --source polling"],
        &["init --source wal"],
        &[&drop_slot, "slot create", "recover --dismiss --yes"],
        &["init --source polling", "init --source wal"],
    ];
    for (id, commands) in (1..).zip(replacements) {
        for command in commands {
            expect(&env.admin, command, 0).await?;
        }
        env.grant().await?;
        env.execute(&format!("insert into events values ({id}); delete from events where id = {id}")).await?;
        let (_, refusal) = expect(&env.admin, "init --existing publish", 1).await?;
        ensure!(refusal.contains("was created without --existing publish"), "{commands:?}: {refusal}");
        let mut relay = env.start_relay().await?;
        env.wait_message(&id.to_string()).await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_prepared_relay_can_still_start_over_after_a_switch_to_polling() -> Result<()> {
    let mut env = with_rows("prepared switch", "(1, 0)").await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    expect(&env.admin, "init --source polling", 0).await?;
    env.execute("insert into events values (2), (3); update events set status = 2 where id = 2").await?;
    use_status(&mut env);
    expect(&env.admin, "init --source polling --existing publish", 0).await?;
    assert_eq!(received(&env).await?, "1 3");
    Ok(())
}

#[tokio::test]
async fn a_repeated_init_accepts_missing_rows_and_sends_those_of_a_forgotten_status() -> Result<()> {
    let mut env = with_rows("repeated init", "(1, 0), (2, 9), (3, 9)").await?;
    use_status(&mut env);
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(received(&env).await?, "1");
    env.execute("insert into events values (4), (5); delete from events where id = 4").await?;
    let (printed, _) = expect(&env.admin, "init --existing publish", 0).await?;
    ensure!(printed.contains("existing rows: 0 sent"), "{printed}");
    env.set("outbox.unpublished_values", "0,1,9");
    expect(&env.admin, "init --existing publish", 0).await?;
    env.grant().await?;
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "events where status = 2", "1 2 3 5").await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(received(&env).await?, "2 3 4 5");
    env.execute("insert into events values (6), (7); update events set status = 2").await?;
    start_over(&env, "discard 2 pending and 0 stored events").await
}

#[tokio::test]
async fn settings_that_select_no_new_row_are_refused_although_none_is_waiting() -> Result<()> {
    let env = with_rows("no new row", "(1, 2)").await?;
    env.execute(
        "delete from events;
         create domain stage as text check (value in ('PENDING', 'SENT'));
         alter table events add a text default 'PENDING', add b varchar(9) check (b in ('PENDING', 'SENT')), add c stage,
           add d timestamptz not null, add completed_at timestamptz",
    ).await?;
    let status = |column| {
        let program = env.admin.clone().set("outbox.published_at", column);
        program.set("outbox.published_value", "SENT").set("outbox.unpublished_values", "pending")
    };
    for (program, phrase) in [
        (status("a"), "has a=PENDING by default"),
        (status("b"), "allows only PENDING, SENT"),
        (status("c"), "allows only PENDING, SENT"),
        (env.admin.clone().set("outbox.only", "c=NEW"), "allows only PENDING, SENT"),
        (env.admin.clone().set("outbox.published_at", "d"), "already counts as published"),
        (status("a").set("outbox.published_also", "d=null"), "no suitable column"),
    ] {
        let (_, refusal) = expect(&program, "init --existing publish", 1).await?;
        ensure!(refusal.contains(phrase), "{refusal}");
    }
    ensure!(command(&status("a"), "doctor").await?.stdout.contains("has a=PENDING by default"));
    let (config, _) = expect(&env.admin, "config --from-table events", 0).await?;
    ensure!(config.contains(r#"# published_also = ["completed_at=now()"]"#), "{config}");
    Ok(())
}
