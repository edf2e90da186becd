//! A receipt is for the content that was sent, whatever happens to its row or its table meanwhile.

use anyhow::Result;
use testenv::eventually;

use super::preparation::{received, use_status, with_rows};
use super::receipts::set_up;
use super::wait_ids;
use crate::support::{LIMIT, command, expect};

#[tokio::test]
async fn a_row_with_unsent_content_stays_until_an_operator_decides() -> Result<()> {
    // A unique column that allows NULL is no key.
    let without_key = ", drop constraint events_pkey, alter id drop not null, add unique (id)";
    for (key, decision, sent) in
        [("", "replay --id 1 --id 2", "1 2"), (without_key, "init --existing skip", "")]
    {
        let mut env = with_rows("upsert", "(0, 0)").await?;
        env.execute(&format!("alter table events add note text {key}; grant delete on events to public"))
            .await?;
        env.set("outbox.delete_published", "true");
        env.set("outbox.correlation_id", "note");
        set_up(&env).await?;
        env.execute(
            "begin; insert into events values (1), (2), (3); commit;
             insert into events values (1) on conflict (id) do update set payload = '2';
             update events set note = 'mapped' where id = 2; update events set live = false where id = 3",
        )
        .await?;
        let mut relay = env.start_relay().await?;
        relay.wait_log("were changed after their events were read", LIMIT).await?;
        wait_ids(&env, "postrider.receipt", "").await?;
        for (line, phrase) in [("find --id 1", "unknown"), ("doctor", "were changed after their insert")] {
            eventually(format!("{line} to print {phrase:?}"), LIMIT, async || {
                Ok(command(&env.admin, line).await?.stdout.contains(phrase).then_some(()))
            })
            .await?;
        }
        relay.expect_drain().await?;
        wait_ids(&env, "events", "1 2").await?;
        assert_eq!(received(&env).await?, "0 1 2 3");
        expect(&env.admin, "init --existing publish", 0).await?;
        env.expect_empty_queue().await?;
        let _relay = env.start_relay().await?;
        expect(&env.admin, decision, 0).await?;
        wait_ids(&env, "events", "").await?;
        assert_eq!(received(&env).await?, sent);
    }
    Ok(())
}

#[tokio::test]
async fn a_new_status_or_column_an_erasure_and_a_rebuilt_message_leave_no_row_out() -> Result<()> {
    let mut env = with_rows("no change", "(0, 2)").await?;
    use_status(&mut env);
    set_up(&env).await?;
    env.execute(
        "begin; insert into events (id, event_type) values (1, 'a'), (2, 'a'), (3, null), (4, null); commit;
         update events set status = 9 where id = 1; update events set event_type = 'corrected' where id = 3",
    )
    .await?;
    env.execute("alter table events add event_version integer default 1").await?;
    let mut relay = env.start_relay().await?;
    wait_ids(&env, "events where status = 0", "3 4").await?;
    expect(&env.admin, "erase --id 4 --yes", 0).await?;
    expect(&env.admin, "quarantine retry --all --remap", 0).await?;
    wait_ids(&env, "events where status <> 2", "1").await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    assert_eq!(relay.count_lines("left out") + relay.count_lines("marked as"), 0, "{}", relay.log_text());
    Ok(())
}

#[tokio::test]
async fn a_replaced_key_falls_back_on_the_id_or_is_reported() -> Result<()> {
    for (migration, unmarked) in [
        ("drop number, add uid uuid default gen_random_uuid() primary key", ""),
        ("drop number, add number uuid default gen_random_uuid() primary key", ""),
        ("drop number, add number int generated always as identity (start 2) primary key", ""),
        ("drop number, drop id, add id uuid default gen_random_uuid() primary key", "1 2"),
    ] {
        let mut env = with_rows("new key", "(0, 2)").await?;
        env.execute("alter table events drop constraint events_pkey, add number serial primary key").await?;
        use_status(&mut env);
        set_up(&env).await?;
        env.execute("insert into events (id, payload) values (1, '1'), (2, '2')").await?;
        env.execute(&format!("alter table events {migration}")).await?;
        let mut relay = env.start_relay().await?;
        env.wait_acknowledged().await?;
        wait_ids(&env, "postrider.receipt", "").await?;
        relay.expect_drain().await?;
        wait_ids(&env, "(select payload::text as id from events where status = 0) e", unmarked).await?;
        assert_eq!(relay.count_lines("stay unmarked") == 0, unmarked.is_empty(), "{}", relay.log_text());
        expect(&env.admin, "init --existing publish", 0).await?;
        assert_eq!(received(&env).await?, "1 2", "{migration}");
    }
    Ok(())
}

#[tokio::test]
async fn turning_deletion_on_spares_a_pending_row_that_was_overwritten() -> Result<()> {
    let mut env = with_rows("late deletion", "(0, 0)").await?;
    set_up(&env).await?;
    env.execute("grant delete on events to public; insert into events values (1), (2)").await?;
    env.execute("update events set payload = '2' where id = 2").await?;
    env.set("outbox.delete_published", "true");
    let mut relay = env.start_relay().await?;
    relay.wait_log("were changed after their events were read", LIMIT).await?;
    wait_ids(&env, "postrider.receipt", "").await?;
    relay.expect_drain().await?;
    wait_ids(&env, "events", "2").await
}
