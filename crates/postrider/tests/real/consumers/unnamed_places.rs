//! `erase` and `replay` consider the places that their configuration or their options do not name.

use anyhow::{Result, ensure};
use testenv::Source;

use super::configured;
use crate::support::{TestEnv, expect};

const EMIT: &str = "select postrider.emit('customer', 'ada', 'joined', '{}'), postrider.emit('customer', 'bob', 'joined', '{}')";

const DEFER: &str = "insert into postrider.inbox_deferred
    (consumer, queue, source, message_id, aggregate, rank, state, bytes, content_sha256, properties, body)
    values ('mailer', 'mailer', '', 'm-1', 'customer/bob', 0, 'stopped', 0, '', '', '')";

#[tokio::test]
async fn erase_reaches_every_recorded_table_or_names_it_and_fails() -> Result<()> {
    let env = TestEnv::new("erase places").await?;
    expect(&env.admin, "init --inbox", 0).await?;
    env.execute("create table archive (like postrider.outbox); create table earlier (like postrider.outbox including all);
         alter table earlier drop due_at")
        .await?;
    expect(&env.admin.clone().set("prune.archive_table", "archive"), "prune --older-than 7d --yes", 0)
        .await?;
    if Source::selected() == Source::Wal {
        env.execute(&format!("alter publication {} add table earlier", env.name())).await?;
    }
    let both = env.admin.clone().set("outbox.table", "postrider.outbox,earlier");
    expect(&both, "init", 0).await?;
    expect(&env.admin, "init", 0).await?;
    // A polling relay reads a table until its trigger is dropped.
    env.execute(&format!(
        "alter table earlier rename to retired; {EMIT}; insert into archive table postrider.outbox;
         create table copied as table postrider.outbox"
    ))
    .await?;
    env.execute(
        "do $$ declare name text; begin
           for name in select tgname from pg_trigger where tgrelid = 'retired'::regclass loop
             execute format('drop trigger %I on retired', name);
           end loop;
         end $$",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.execute("alter table copied drop due_at; insert into retired table copied").await?;
    let rows = "select string_agg(aggregate_id, ' ') from (
        select aggregate_id from archive union all select aggregate_id from retired) kept";
    expect(&env.admin, "erase --aggregate customer/ada --yes", 0).await?;
    assert_eq!(env.text(rows).await?, "bob bob");

    env.execute(&format!(
        "alter table retired rename aggregate_id to customer;
         insert into postrider.relay (slot, publication, publication_oid, system_identifier, timeline, slot_lsn)
         values ('second', 'second', 0, '0', 1, '0/0');
         insert into postrider.consumer (slot, name, queue, bindings, has_inbox) values ('second', 'audit', 'audit', '{{#}}', true);
         {DEFER}"
    ))
    .await?;
    let (erase, places) = (
        "erase --aggregate customer/bob --wait 1",
        ["public.retired", "consumer:second/audit", "consumer:mailer"],
    );
    let (_, stderr) = expect(&env.admin, erase, 2).await?;
    for place in places {
        ensure!(stderr.contains(&format!("not erased in {place}: ")), "{place}: {stderr}");
    }
    env.execute("delete from postrider.relay where slot = 'second'").await?;
    expect(&env.admin, &format!("{erase} --yes --except public.retired"), 1).await?;
    expect(&env.admin, &format!("{erase} --yes --except public.retired --except consumer:mailer"), 0).await?;
    assert_eq!(env.text("select count(*)::text from archive").await?, "0");
    Ok(())
}

#[tokio::test]
async fn an_operator_can_search_an_undescribed_inbox_without_reading_its_payloads() -> Result<()> {
    let env = TestEnv::new("erase undescribed").await?;
    expect(&env.admin, "init --inbox", 0).await?;
    env.grant().await?;
    let role = env.scope.named("ops");
    env.execute(&format!(
        "create role {role} login password 'secret' in role OPERATOR_ROLE;
         grant select, update, delete on postrider.outbox to {role}; {DEFER}"
    ))
    .await?;
    let operator = env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "secret"));
    let (_, stderr) = expect(&operator, "erase --aggregate customer/ada --yes", 1).await?;
    let grant =
        format!("grant select (consumer, message_id, aggregate) on postrider.inbox_deferred to {role}");
    ensure!(stderr.contains(&grant), "{stderr}");
    env.execute(&grant).await?;
    expect(&operator, "erase --aggregate customer/ada --yes", 0).await?;
    let (_, stderr) = expect(&operator, "erase --aggregate customer/bob --yes", 1).await?;
    ensure!(stderr.contains("not erased in consumer:mailer"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn replay_does_not_send_what_an_inbox_has_forgotten() -> Result<()> {
    let env = TestEnv::new("replay forgotten").await?;
    expect(&env.admin, "init --inbox", 0).await?;
    let (job, _file) = configured(&env.admin, "[[consumer]]\nname = 'billing'\nbind = ['order.*']\n")?;
    env.execute(
        "select postrider.emit(kind, days::text, 'placed', '{}', occurred_at => now() - days * interval '1 day')
         from (values ('bank', 90), ('order', 60), ('order', 50), ('order', 1)) events (kind, days);
         insert into postrider.inbox (consumer, message_id, status, completed_at)
         select 'billing', id, 'completed', occurred_at from postrider.outbox where aggregate_type = 'order';
         insert into postrider.inbox (consumer, message_id, status, completed_at)
         select 'billing', n, 'completed', now() - n * interval '61 minutes' from generate_series(1, 1000) n",
    )
    .await?;
    expect(&job, "replay --all --dry-run", 0).await?;
    expect(&job, "inbox prune --older-than 30d --yes", 0).await?;

    let (_, stderr) = expect(&job, "replay --all --no-wait", 2).await?;
    ensure!(stderr.contains("\"billing\" would handle 2 old messages again"), "{stderr}");
    expect(&job, "replay --queue billing --all --dry-run", 1).await?;
    for options in
        ["--since 10d", "--all --queue other --bind #", "--aggregate bank/90", "--all --include-forgotten"]
    {
        expect(&job, &format!("replay {options} --dry-run"), 0).await?;
    }
    expect(&job, "replay --all --include-forgotten --no-wait", 0).await.map(drop)
}
