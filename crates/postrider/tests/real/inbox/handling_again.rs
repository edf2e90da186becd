//! Runs the procedure "Handling events again" of `docs/procedures.md` as printed.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
use testenv::consumer::drain;
use testenv::process::{Account, WorkDir};
use testenv::{Scope, Sql, eventually};
use tokio_postgres::Transaction;

use crate::support::{BINARY, LIMIT, Section, TestEnv, expect};

/// Counts an event, and logs its payload under the name of the handler's version.
struct Count(&'static str);

impl Handle for Count {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        transaction.execute("update report set counter = counter + 1", &[]).await?;
        let log = "insert into handled (version, aggregate_id, label) values ($1, $2, $3)";
        let label = String::from_utf8_lossy(&event.body);
        transaction.execute(log, &[&self.0, &event.aggregate_id, &label.trim_matches('"')]).await?;
        Ok(())
    }
}

/// Runs one version of the consumer until it has settled this many deliveries as handled and as duplicates.
async fn consume(urls: Urls, version: &'static str, handled: u64, duplicates: u64) -> Result<()> {
    let settings = Settings { check_sequence: true, ..Settings::new("reports") };
    let consumer = Consumer::new(settings, Inbox::new("report-worker"), urls, Count(version));
    let metrics = consumer.metrics();
    let mut waited = Ok(());
    let stop = async {
        waited = eventually("the consumer to finish", LIMIT, async || {
            let counts = metrics.counts();
            Ok((counts.handled >= handled && counts.duplicates >= duplicates).then_some(()))
        })
        .await;
    };
    Box::pin(consumer.run(stop)).await;
    waited.with_context(|| format!("{:?}", metrics.counts()))
}

/// Runs the shell blocks of the procedure in one shell.
async fn follow_procedure(env: &TestEnv, reports: &Scope) -> Result<()> {
    let section = Section::find("procedures.md", "Handling events again")?;
    let directory = WorkDir::create("handling-again", Account::current())?;
    directory.write("forget.sql", section.code_block("sql")?)?;
    let bin = Path::new(BINARY).parent().context("find the binary's directory")?;
    let output = tokio::process::Command::new("sh")
        .args(["-ec", &section.code_blocks("sh")?.concat()])
        .current_dir(directory.folder())
        .env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?))
        .env("POSTRIDER_POSTGRES_URL", env.scope.admin_url())
        .env("POSTRIDER_POSTGRES_SLOT", env.name())
        .env("POSTRIDER_POSTGRES_PUBLICATION", env.name())
        .env("POSTRIDER_RABBITMQ_URL", env.scope.amqp_url())
        .env("DATABASE_URL", reports.admin_url())
        .kill_on_drop(true)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    // The list also has the invoice, for which the queue is not bound. The request also has the replaced timer, which the
    // relay then leaves out.
    let listed = std::fs::read_to_string(directory.folder().join("events.csv"))?.lines().skip(1).count();
    let printed = String::from_utf8_lossy(&output.stdout);
    for line in
        [&format!("send {listed} events again"), "not bound for them: 1\n", "which were not sent: 1\n"]
    {
        ensure!(printed.contains(line), "{listed} are listed: {output:?}");
    }
    Ok(())
}

/// Commits an event whose payload is `label`. `aggregate` is an SQL list of the type and the id.
async fn emit(env: &TestEnv, aggregate: &str, label: &str, seq: &str, time: &str) -> Result<()> {
    env.execute(&format!(
        "select postrider.emit({aggregate}, 'changed', '\"{label}\"', aggregate_seq => {seq}, occurred_at => '{time}')"
    ))
    .await
}

async fn text(sql: &Sql, query: &str) -> Result<String> {
    Ok(sql.query_one(query, &[]).await?.get(0))
}

#[tokio::test]
async fn the_events_of_a_period_are_handled_again_once_and_in_order() -> Result<()> {
    // The procedure begins at the start of 2026.
    let (before, after) = ("2025-12-30", "2026-01-02");
    let mut scope = TestEnv::scope_with_schema("handling again").await?;
    scope.take_vhost().await?;
    let env = TestEnv::connect(testenv::TestEnv::new(scope, BINARY).await?).await?;
    let reports = Scope::shared("reports").await?;
    expect(&env.admin.clone().set("postgres.url", reports.admin_url()), "init --inbox", 0).await?;
    let sql = reports.connect().await?;
    sql.batch_execute(
        "create table report as select 0 as counter;
         create table handled (number serial, version text, aggregate_id text, label text)",
    )
    .await?;
    expect(&env.admin, "queue declare reports --bind order.#", 0).await?;
    let urls = || Urls { broker: env.scope.amqp_url(), database: reports.admin_url() };
    let mut relay = env.start_relay().await?;

    emit(&env, "'order', '1'", "old", "1", before).await?;
    emit(&env, "'order', '1'", "second", "2", after).await?;
    emit(&env, "'order', '1'", "third", "3", after).await?;
    emit(&env, "'order', '2'", "unnumbered", "null", after).await?;
    emit(&env, "'order', '3'", "untouched", "1", before).await?;
    emit(&env, "'invoice', '4'", "unbound", "null", after).await?;
    env.execute(
        "select postrider.schedule('order', '6', 'reminder', '{}', now() + interval '1 s');
         select postrider.schedule('order', '6', 'reminder', '{}', now() + interval '1 day')",
    )
    .await?;
    // The libraries escape both separators in the name of this aggregate.
    env.execute(&format!(
        r#"select postrider.emit('App\Order/v2', '5', 'changed', '"escaped"', aggregate_seq => 1,
            occurred_at => '{after}', routing_key => 'order.changed')"#
    ))
    .await?;
    consume(urls(), "wrong", 6, 0).await?;

    // These events wait in the queue ahead of the replay, which includes them too.
    emit(&env, "'order', '1'", "fourth", "4", after).await?;
    emit(&env, "'order', '3'", "next", "2", after).await?;
    env.wait_acknowledged().await?;
    drain(&env.queue).await?;
    // The replaced timer is in the period only once its time has come.
    env.execute("select pg_sleep_until(min(due_at)) from postrider.outbox").await?;
    follow_procedure(&env, &reports).await?;
    assert_eq!(text(&sql, "select counter::text from report").await?, "2");
    consume(urls(), "corrected", 6, 1).await?;

    let handled = "select string_agg(label, ' ' order by aggregate_id, number) from handled
        where version = 'corrected'";
    assert_eq!(text(&sql, handled).await?, "second third fourth unnumbered next escaped");
    assert_eq!(text(&sql, "select counter::text from report").await?, "8");
    env.expect_empty_queue().await.context("another consumer has received the replay")?;
    relay.expect_drain().await
}
