//! An operator's mistakes that `verify` must point out or survive.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::{Source, eventually};

use super::super::{emit, operator};
use super::{consume, inbox, missing_ids, repair, wait_counts};
use crate::support::{BINARY, LIMIT, Section, TestEnv, expect};

const VERIFY: &str = "verify --consumer billing";

#[tokio::test]
async fn options_that_leave_out_received_events_or_all_events_are_pointed_out() -> Result<()> {
    let env = TestEnv::new("verify options").await?;
    let (operator, inbox) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    let (placed, paid) = (emit(&env, "1", "placed", "").await?, emit(&env, "1", "paid", "").await?);
    inbox.execute("select postrider.inbox_claim('billing', $1)", &[&placed]).await?;
    // An accepted loss does not show that the consumer receives such events.
    expect(&env.admin, &format!("inbox discard --consumer billing --remember --id {paid} --yes"), 0).await?;
    let (_, remarks) = expect(&operator, &format!("{VERIFY} --until now --bind order.placed"), 0).await?;
    assert!(!remarks.contains("leave out"), "{remarks}");

    let shipped = emit(&env, "1", "shipped", "").await?;
    inbox.execute("select postrider.inbox_claim('billing', $1)", &[&shipped]).await?;
    for options in ["--bind order.placed", "--type placed"] {
        let (_, remarks) = expect(&operator, &format!("{VERIFY} --until now {options}"), 0).await?;
        let example = format!("the options leave out, such as the message {shipped:?}");
        assert!(remarks.contains(&example) && remarks.contains("routing key \"order.shipped\""), "{remarks}");
    }

    for period in [
        "--since 3m",
        "--since 1d --until 1d",
        "--since 1h --until 2h",
        "--since 9000-01-01 --until 9001-01-01",
    ] {
        let (_, refusal) = expect(&operator, &format!("{VERIFY} {period}"), 2).await?;
        assert!(refusal.contains("the period is empty"), "{period}: {refusal}");
    }
    expect(&operator, &format!("{VERIFY} --since 2d --until 1d"), 0).await.map(drop)
}

#[tokio::test]
async fn options_that_leave_out_every_row_are_refused_although_the_inbox_has_none_of_the_events() -> Result<()>
{
    let env = TestEnv::new("verify nothing").await?;
    let (operator, inbox) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    inbox.batch_execute("select postrider.inbox_claim('billing', 'earlier')").await?;
    emit(&env, "1", "placed", "").await?;
    emit(&env, "1", "paid", "").await?;
    for (options, why) in [
        ("--bind order.* --exchange downstream", "even if the queue gets them through another one"),
        ("--bind ordr.*", "no selected row matches --bind"),
        ("--type payd", "no selected row matches --type"),
        ("--bind order.placed --type paid", "leave out every selected row"),
    ] {
        let (_, refusal) = expect(&operator, &format!("{VERIFY} --until now {options}"), 2).await?;
        assert!(refusal.contains(why), "{options}: {refusal}");
    }
    Ok(())
}

#[tokio::test]
async fn the_fix_keeps_an_event_of_another_exchange_out_of_the_queue() -> Result<()> {
    let env = TestEnv::new("verify exchange").await?;
    let (operator, inbox) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    let name = env.scope.named("audit");
    let audit = Queue::bound(&env.scope.amqp_url(), &name, QueueKind::Classic, &name).await?;
    let mut relay = env.start_relay().await?;
    consume(&env.queue, &inbox, &[&emit(&env, "1", "placed", "").await?]).await?;
    let lost = emit(&env, "2", "placed", "").await?;
    let other = emit(&env, "3", "placed", &format!(", exchange => '{name}'")).await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;

    let (queue, own) = (format!("--queue {}", env.queue.name()), env.name());
    let args = format!("{queue} --bind # --until now");
    let report = wait_counts(&operator, &args, [1, 0, 2, 0]).await?;
    repair(&operator, &report).await?;
    assert_eq!((missing_ids(&report), audit.depth().await?), (vec![&*lost, &*other], 2));
    consume(&env.queue, &inbox, &[&lost]).await?;
    let (_, remarks) = expect(&operator, &format!("{VERIFY} {args}"), 1).await?;
    assert!(remarks.contains(&format!("missing events of the exchange {name:?}")), "{remarks}");

    expect(&operator, &format!("{VERIFY} {args} --exchange {own}"), 0).await?;
    let (_, refusal) = expect(&operator, &format!("{VERIFY} {args} --exchange mistyped"), 2).await?;
    assert!(refusal.contains("no selected row matches --exchange \"mistyped\""), "{refusal}");
    let args = format!("--queue {name} --bind # --exchange {name} --until now");
    let report = wait_counts(&operator, &args, [0, 0, 1, 0]).await?;
    audit.unbind(&name, "#").await?;
    repair(&operator, &report).await?;
    assert_eq!(audit.depth().await?, 3);
    relay.expect_drain().await?;
    audit.delete().await
}

#[tokio::test]
async fn a_discarded_event_that_could_not_be_mapped_is_not_expected_on_any_route() -> Result<()> {
    let mut env = TestEnv::new("verify unmappable").await?;
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, "[[route]]\nrabbitmq.routing_key = 'extra.{event_type}'")?;
    env.set("config", file.to_str().context("name the file")?);
    let (operator, inbox) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    inbox.batch_execute("select postrider.inbox_claim('billing', 'earlier')").await?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "placed", r#", headers => '{"nested": []}'"#).await?;
    env.wait_acknowledged().await?;
    expect(&operator, &format!("quarantine discard --id {id} --yes"), 0).await?;
    expect(&operator, &format!("{VERIFY} --until now --bind extra.*"), 0).await?;
    relay.expect_drain().await?;
    Ok(())
}

/// The event times are local times in Los Angeles.
const LOCAL_TIMES: &str = "create table events (
    id text primary key, aggregate_type text default 'order', aggregate_id text default '1', event_type text default 'placed',
    payload json default '1', occurred_at timestamp default (now() at time zone 'UTC') - interval '8 hours')";

#[tokio::test]
async fn a_mistyped_record_is_pointed_out_and_does_not_stop_the_job() -> Result<()> {
    const UUID: &str = "2ea2faaa-6032-4835-96d5-6b8f03a8138e";
    let env =
        TestEnv::with_tables("verify remember", LOCAL_TIMES, &[("outbox.table", "public.events")]).await?;
    expect(&env.admin, "init --inbox", 0).await?;
    let mut relay = env.start_relay().await?;
    env.execute(&format!(
        "insert into events values ('1'), ('2'), ('{UUID}');
         select postrider.inbox_claim('billing', '1', 'shop'), postrider.inbox_claim('mail', '1', 'shop'),
           postrider.inbox_record_failure('mail', '2', 'timeout', 'till')"
    ))
    .await?;
    env.wait_acknowledged().await?;
    let remember = async |options: &str, warning: Option<&str>| {
        let (_, stderr) = expect(&env.admin, &format!("inbox discard --remember --yes {options}"), 0).await?;
        let is_right = warning.map_or(stderr.is_empty(), |warning| stderr.contains(warning));
        ensure!(is_right, "{options}: {stderr}");
        Ok(())
    };

    for id in ["2", UUID] {
        remember(&format!("--consumer billing --source shpo --id {id}"), Some("only from \"shop\"\n"))
            .await?;
    }
    // The number may be another sender's, but the UUID names its event under any source.
    assert_eq!(missing_ids(&wait_counts(&env.admin, "", [2, 0, 1, 0]).await?), ["2"]);
    expect(&env.admin, VERIFY, 1).await?;
    remember("--consumer billing --source shop --id 2", None).await?;
    expect(&env.admin, VERIFY, 0).await?;

    remember("--consumer billing --source shop --id order-2", Some("message ids look like \"1\"")).await?;
    remember("--consumer mail --source shop --id 2", Some("from another source")).await?;
    remember("--consumer new --source shop --id 2", Some("never seen the consumer")).await?;
    remember("--consumer new --source shop --id 1", Some("has not received any message")).await?;
    // A consumer that has only such records can still be verified.
    expect(&env.admin, "verify --consumer new --id 1 --id 2", 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn an_earlier_until_allows_for_local_times() -> Result<()> {
    let env =
        TestEnv::with_tables("verify nightly", LOCAL_TIMES, &[("outbox.table", "public.events")]).await?;
    expect(&env.admin, "init --inbox", 0).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events values ('1'), ('2'); select postrider.inbox_claim('billing', '1')")
        .await?;
    env.wait_acknowledged().await?;
    let job = format!("{VERIFY} --until 1d");

    // The second event is still in the queue, and seems to be eight hours old.
    wait_counts(&env.admin, "", [1, 0, 1, 0]).await?;
    expect(&env.admin, &job, 0).await?;
    env.execute("insert into events (id, occurred_at) values ('3', now() - interval '2 days')").await?;
    env.wait_acknowledged().await?;
    expect(&env.admin, &job, 1).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_manuals_permission_covers_repairs_partitions_and_the_canary() -> Result<()> {
    let mut scope = TestEnv::scope_with_schema("verify permission").await?;
    scope.take_vhost().await?;
    // The canary needs the WAL.
    let mut env =
        TestEnv::connect(testenv::TestEnv::with_source(scope.clone(), BINARY, Source::Wal).await?).await?;
    let (user, url) = (scope.named("user"), scope.amqp_url());
    let section = Section::find("security.md", "Broker permissions")?;
    let command =
        section.code_blocks("sh")?.into_iter().find(|block| block.starts_with("rabbitmqctl set_permissions"));
    let words = command.and_then(shlex::split).context("find the command in the manual")?;
    let patterns = words.last_chunk::<3>().context("find the three patterns")?;
    scope.ctl().add_user(&user, "br0ker-secret").await?;
    scope.ctl().set_permissions(scope.vhost(), &user, patterns.each_ref().map(String::as_str)).await?;
    env.set("rabbitmq.url", &scope.amqp_url_for(&user, "br0ker-secret"));
    env.set("rabbitmq.exchange", "postrider");
    env.set("canary.every_s", "1");
    env.queue.bind("postrider", "#").await?;
    // Permissions depend only on the names, so a topic exchange can stand in for the plugin's.
    let partition = Queue::bound(&url, "billing.0", QueueKind::Classic, "billing.partitions").await?;
    let plain = Queue::declare(&url, "reports", QueueKind::Classic, &[]).await?;
    let (operator, inbox) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    let mut relay = env.start_relay().await?;
    consume(&env.queue, &inbox, &[&emit(&env, "1", "placed", "").await?]).await?;
    let lost = emit(&env, "2", "placed", "").await?;

    for (name, queue) in [("billing", &partition), ("reports", &plain)] {
        let report =
            wait_counts(&operator, &format!("--queue {name} --bind # --until now"), [1, 0, 1, 0]).await?;
        repair(&operator, &report).await?;
        assert_eq!(queue.wait_take(LIMIT).await?.message_id(), lost);
    }
    eventually("a test event to arrive", LIMIT, async || {
        Ok((relay.metric("postrider_canary_seconds_count").await? >= 1.0).then_some(()))
    })
    .await?;
    relay.expect_drain().await
}
