//! An inbox records its outboxes, so that another installation with the same file leaves it alone.

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;
use testenv::consumer::Queue;
use testenv::relay::Program;

use super::configured;
use crate::support::{LIMIT, RelayProcess, TestEnv, command, expect};

const CHANGING: [&str; 6] = [
    "erase --aggregate order/1 --yes",
    "prune --older-than 0s --yes",
    "inbox prune --consumer billing --older-than 30d --yes",
    "inbox discard --consumer billing --id m-1 --remember --yes",
    "consumers apply",
    "consumers start billing",
];

fn drop_slot(env: &TestEnv) -> String {
    format!("select pg_drop_replication_slot('{}')", env.name())
}

/// Checks that the command `line` refuses another outbox's inbox during an upgrade from 0.14.0. The check is repeated after the
/// relay has been removed and set up again, which is how a copy was prepared with that release.
async fn expect_refusal_during_an_upgrade(env: &TestEnv, program: &Program, line: &str) -> Result<()> {
    // Leaves `postrider.consumer` with the eleven columns that it has in 0.14.0.
    const DOWNGRADE: &str = "do $$ declare name text; begin
        for name in select attname from pg_attribute
            where attrelid = 'postrider.consumer'::regclass and attnum > 11 and not attisdropped
        loop execute format('alter table postrider.consumer drop column %I', name); end loop; end $$";
    let expect_refusal = async |line: &str, step: &str| {
        let output = command(program, line).await?;
        ensure!(output.code == Some(1) && output.stderr.contains("serves the outbox"), "{step}: {output}");
        Ok(())
    };
    assert_eq!(env.text("select string_agg(name, ' ') from postrider.consumer").await?, "billing");
    env.execute(DOWNGRADE).await?;
    expect_refusal(line, "before init").await?;
    expect(program, "init", 0).await?;
    expect_refusal(line, "after init").await?;
    expect_refusal("consumers apply", "after init").await?;
    for set_up in ["init --existing skip", "slot create"] {
        env.wait_slot_free().await?;
        env.execute(&format!("{DOWNGRADE}; truncate postrider.outbox")).await?;
        env.execute(&drop_slot(env)).await?;
        for step in ["slot forget --yes", set_up, "init"] {
            expect(program, step, 0).await?;
        }
        expect_refusal(line, set_up).await?;
    }
    Ok(())
}

#[tokio::test]
async fn staging_leaves_the_inbox_of_production_alone() -> Result<()> {
    let (production, staging, billing) = tokio::try_join!(
        TestEnv::new("served"),
        TestEnv::new("served staging"),
        Scope::shared("served inbox")
    )?;
    let (queue, inbox) = (production.scope.named("billing"), billing.connect().await?);
    let file = format!(
        "[[consumer]]\nname = 'billing'\nqueue = '{queue}'\nbind = '#'\ninbox = '{}'\n",
        billing.admin_url()
    );
    let ((original, _first), (other, _second)) =
        (configured(&production.admin, &file)?, configured(&staging.admin, &file)?);
    expect(&original, "consumers apply", 0).await?;
    production.expect_delivery().await?;
    let old = "insert into postrider.inbox (consumer, message_id, status, completed_at)
        select 'billing', days, 'completed', now() - days * interval '1 day' from unnest('{1, 50, 60}'::int[]) days";
    inbox.batch_execute(old).await?;
    for env in [&production, &staging] {
        env.execute("select postrider.emit('order', '1', 'placed', '{}')").await?;
    }

    // Before `identity new`, a copy has everything of the original except its broker.
    let url = production.scope.amqp_url();
    let (address, _) = url.rsplit_once('/').context("find the virtual host")?;
    let copy = original.clone().set("rabbitmq.url", format!("{address}/staging"));
    for line in CHANGING {
        let output = command(&copy, line).await?;
        ensure!(output.code == Some(1) && output.stderr.contains("identity new"), "{line}: {output}");
        let output = command(&other, line).await?;
        ensure!(output.code == Some(1) && output.stderr.contains("serves the outbox"), "{line}: {output}");
    }
    let mut relay =
        RelayProcess::start(&other.clone().set("prune.older_than", "1s").set("prune.every_s", "1"))?;
    relay.wait_log("serves the outbox", LIMIT).await?;
    relay.expect_drain().await?;
    let rows: i64 = inbox.query_one("select count(*) from postrider.inbox", &[]).await?.get(0);
    assert_eq!(rows, 3);

    // A copy that is given only another `postgres.url` has the broker too. Its record names the database in which the relay ran.
    let (erase, without_broker) = ("erase --aggregate order/2 --yes", original.clone().unset("rabbitmq.url"));
    let moved =
        r#"update postrider.relay set coverage = jsonb_set(coverage, '{settings, database}', '"1/1/1"')"#;
    expect(&without_broker, erase, 0).await?;
    production.execute(moved).await?;
    for program in [&original, &without_broker] {
        for line in [CHANGING[0], CHANGING[2], CHANGING[3]] {
            ensure!(expect(program, line, 1).await?.1.contains("no relay has run"), "{line}");
        }
    }
    let rows: i64 = inbox.query_one("select count(*) from postrider.inbox", &[]).await?.get(0);
    assert_eq!(rows, 3);
    let (narrowed, _narrowed) = configured(&production.admin, &file.replace("'#'", "'order.paid'"))?;
    let (widened, _widened) = configured(&production.admin, &file.replace("'#'", "['#', 'order.paid']"))?;
    ensure!(expect(&widened, "consumers apply", 1).await?.1.contains("no relay has run"));
    for (program, line) in [(&narrowed, "consumers apply"), (&production.admin, "consumers forget billing")] {
        ensure!(expect(program, line, 1).await?.1.contains("no relay has run"), "{line}");
        ensure!(expect(program, &format!("{line} --dry-run"), 0).await?.0.contains("would unbind"), "{line}");
    }
    expect(&original, "consumers apply", 0).await?;
    ensure!(expect(&original, "erase --aggregate order/2", 2).await?.0.contains("consumer billing"));

    // The original needs one confirmation, or only its relay.
    expect(&original, &format!("{erase} --accept-difference consumer.inbox"), 0).await?;
    expect(&original, "identity keep --yes", 0).await?;
    expect(&original, erase, 0).await?;
    production.execute(moved).await?;
    production.wait_slot_free().await?;
    let mut relay = production.start_relay().await?;
    production.wait_acknowledged().await?;
    relay.expect_drain().await?;
    expect(&original, erase, 0).await?;

    // A relay of 0.14.0 does not record its database, so only a running one shows that this is the original.
    let earlier = r#"update postrider.relay set coverage = coverage - 'settings' || '{"mapping": "hash"}';
        update postrider.consumer set binding_owner = null"#;
    let mut relay = production.start_relay().await?;
    production.wait_acknowledged().await?;
    production.execute(earlier).await?;
    expect(&original, erase, 0).await?;
    relay.expect_drain().await?;
    production.wait_slot_free().await?;
    production.execute(earlier).await?;
    for line in [CHANGING[0], CHANGING[2], CHANGING[3], "consumers apply"] {
        ensure!(expect(&original, line, 1).await?.1.contains("no relay is running"), "{line}");
    }
    // A restored dump has no slot. `recover` creates one, and opens a session if it has a row to send. That session must not
    // count as a run of the relay.
    production.execute(&drop_slot(&production)).await?;
    production.execute("select postrider.emit('order', '3', 'placed', '{}')").await?;
    expect(&original, "recover", 0).await?;
    production.wait_slot_free().await?;
    ensure!(expect(&original, CHANGING[0], 1).await?.1.contains("no relay is running"));
    expect(&original, "identity keep --yes", 0).await?;
    expect(&original, "consumers apply", 0).await?;

    // A second outbox needs `--accept-difference` to use the inbox, even if it was set up with 0.14.0.
    expect_refusal_during_an_upgrade(&staging, &other, erase).await?;
    staging.execute("delete from postrider.consumer").await?;
    expect(&other, erase, 1).await?;
    let (own_queue, _third) =
        configured(&staging.admin, &file.replace(&queue, &staging.scope.named("billing")))?;
    let (_, notices) = expect(&own_queue, "consumers apply --accept-difference consumer.inbox", 0).await?;
    ensure!(notices.contains("now serves this outbox in addition to"), "{notices}");
    for (program, env) in [(&original, &production), (&own_queue, &staging)] {
        expect(program, erase, 0).await?;
        for suffix in ["", ".parked"] {
            Queue::existing(&env.scope.amqp_url(), &(env.scope.named("billing") + suffix)).delete().await?;
        }
    }
    Ok(())
}
