//! Runs the procedures "Handling events again" and "Restoring a consumer's database" of `docs/procedures.md` as printed.

use std::cell::Cell;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
use testenv::consumer::Queue;
use testenv::{Source, eventually};
use tokio_postgres::Transaction;

use super::start::{Operator, delete, with_source, write, written};
use crate::support::{LIMIT, Section, TestEnv, expect};

const LOG: &str = "select coalesce(string_agg(label, ' ' order by aggregate_id, number), '') from handled";

/// Logs each event that it handles.
struct Log;

impl Handle for Log {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let log = "insert into handled (aggregate_id, label) values ($1, $2)";
        let label = String::from_utf8_lossy(&event.body);
        transaction.execute(log, &[&event.aggregate_id, &label.trim_matches('"')]).await?;
        Ok(())
    }
}

/// A described consumer, whose queue is the only one of its relay.
struct Reports {
    env: TestEnv,
    operator: Operator,
    queue: Queue,
}

impl Reports {
    async fn new(test: &str, source: Source) -> Result<Self> {
        let env = with_source(test, source).await?;
        let name = env.scope.named("reports");
        let operator = Operator::new(&env, &name, env.name()).await?;
        operator
            .describe(&format!("[[consumer]]\nname = 'report-worker'\nqueue = '{name}'\nbind = 'order.#'"))?;
        expect(&operator.admin, "consumers apply", 0).await?;
        env.queue.unbind(env.name(), "#").await?;
        env.execute("create table handled (number serial, aggregate_id text, label text)").await?;
        Ok(Self { queue: Queue::existing(&env.scope.amqp_url(), &name), env, operator })
    }

    /// Commits an event whose payload is `label`. `aggregate` is an SQL list of the type and the id.
    async fn emit(&self, aggregate: &str, label: &str, seq: &str) -> Result<String> {
        let emit = format!(
            "select postrider.emit({aggregate}, 'changed', '\"{label}\"', aggregate_seq => {seq}, routing_key => 'order.changed')::text"
        );
        self.env.text(&emit).await
    }

    /// Runs the consumer until its table has this many rows.
    async fn consume(&self, rows: usize) -> Result<()> {
        let settings = Settings { check_sequence: true, ..Settings::new(self.queue.name()) };
        let urls = Urls { broker: self.env.scope.amqp_url(), database: self.env.scope.admin_url() };
        let consumer = Consumer::new(settings, Inbox::new("report-worker"), urls, Log);
        let (metrics, mut waited) = (consumer.metrics(), Ok(()));
        let stop = async {
            let is_done = async || {
                let found: usize = self.env.text("select count(*)::text from handled").await?.parse()?;
                Ok((found >= rows && self.queue.depth().await? == 0).then_some(()))
            };
            waited = eventually("the consumer to finish", LIMIT, is_done).await;
        };
        Box::pin(consumer.run(stop)).await;
        waited.with_context(|| format!("{:?}", metrics.counts()))
    }

    /// Runs one of the procedure's commands.
    async fn run(&self, procedure: &str, number: usize) -> Result<()> {
        let section = Section::find("procedures.md", procedure)?;
        let words = shlex::split(section.code_blocks("sh")?[number]).context("split the command")?;
        ensure!(words[0] == "postrider");
        self.operator
            .program
            .expect(&words[1..].iter().map(String::as_str).collect::<Vec<_>>())
            .await
            .map(drop)
    }
}

#[tokio::test]
async fn the_events_of_a_period_are_handled_again_once_and_in_order() -> Result<()> {
    let mut reports = Reports::new("handling again", Source::Polling).await?;
    // An event is quarantined after the command has been killed, and its aggregate waits for the next retry.
    reports.env.set("retry.max_ms", "1000");
    let Reports { env, operator, .. } = &reports;
    let mut relay = env.start_relay().await?;
    let old = reports.emit("'order', '1'", "old", "1").await?;
    let second = reports.emit("'order', '1'", "second", "2").await?;
    let discarded = reports.emit("'order', '1'", "discarded", "3").await?;
    reports.emit("'order', '2'", "unnumbered", "null").await?;
    // The libraries escape both separators in the name of this aggregate.
    reports.emit(r"'App\Order/v2', '5'", "escaped", "1").await?;
    reports.consume(5).await?;
    // The procedure begins at the start of 2026.
    env.execute(&format!(
        "update postrider.outbox set occurred_at = '2025-12-30', insert_order = extract(epoch from date '2025-12-30') * 1e6
         where id = '{old}';
         update postrider.inbox set outcome = 'discarded' where message_id = '{discarded}';
         delete from handled where label <> 'old'"
    ))
    .await?;
    reports.emit("'order', '1'", "queued", "4").await?;

    // The first attempt is killed when the queue is unbound and empty.
    let blocker = env.scope.connect().await?;
    blocker
        .batch_execute(&format!(
            "begin; select from postrider.inbox where message_id = '{second}' for update"
        ))
        .await?;
    let rebuild = ["consumers", "start", "report-worker", "--forget-handled", "--since", "2026-01-01 00:00Z"];
    let mut command = operator.program.start(&rebuild)?;
    let waiting =
        "select from pg_stat_activity where datname = current_database() and wait_event = 'transactionid'";
    let is_blocked = async || Ok(env.sql.query_opt(waiting, &[]).await?.map(drop));
    eventually("the command to forget", LIMIT, is_blocked).await.with_context(|| command.log_text())?;
    command.kill().await?;
    let pruned = operator.program.output(&["prune", "--older-than", "0s", "--yes"]).await?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "6", "{pruned}");
    blocker.batch_execute("rollback").await?;
    reports.emit("'order', '1'", "unbound", "5").await?;
    let (_, refusal) = expect(&operator.program, "consumers start report-worker", 1).await?;
    assert!(refusal.contains("report-worker --forget-handled` first"), "{refusal}");

    reports.run("Handling events again", 0).await?;
    reports.emit("'order', '1'", "live", "6").await?;
    reports.consume(7).await?;
    assert_eq!(env.text(LOG).await?, "old second queued unbound live unnumbered escaped");

    let prune = async || {
        expect(&operator.program, "prune --older-than 30d --yes", 0).await?;
        Ok((env.text("select count(*)::text from postrider.outbox").await? == "7").then_some(()))
    };
    eventually("the old row to be pruned", LIMIT, prune).await?;
    let (_, refusal) = expect(&operator.program, "consumers start report-worker --forget-handled", 1).await?;
    assert!(refusal.contains("have been pruned"), "{refusal}");
    relay.expect_drain().await?;
    delete(&reports.queue).await
}

#[tokio::test]
async fn a_restored_consumer_gets_its_events_in_order_under_traffic() -> Result<()> {
    const PROCEDURE: &str = "Restoring a consumer's database";
    let reports = Reports::new("restoring", Source::Wal).await?;
    let Reports { env, operator, .. } = &reports;
    let mut relay = env.start_relay().await?;
    reports.emit("'order', '1'", "saved", "null").await?;
    let lost = reports.emit("'order', '1'", "lost", "null").await?;
    reports.consume(2).await?;
    env.execute(&format!(
        "delete from handled where label = 'lost'; delete from postrider.inbox where message_id = '{lost}'"
    ))
    .await?;
    reports.emit("'order', '1'", "queued", "null").await?;

    let is_writing = Cell::new(true);
    let restore = async {
        reports.run(PROCEDURE, 0).await?;
        is_writing.set(false);
        anyhow::Ok(())
    };
    tokio::try_join!(restore, write(env, "order", 0.0, &is_writing))?;
    reports.emit("'order', '1'", "live", "null").await?;
    let expected = written(env, "order").await?;
    reports.consume(expected.len()).await?;
    let handled =
        env.text("select string_agg(message_id, ' ' order by completed_at) from postrider.inbox").await?;
    assert_eq!(handled, expected.join(" "));
    assert!(env.text(LOG).await?.starts_with("saved lost queued "));
    assert_eq!(env.text("select count(*)::text from postrider.quarantine").await?, "0");
    reports.run(PROCEDURE, 1).await?;
    expect(&operator.program, "verify --until now", 0).await?;
    relay.expect_drain().await?;
    delete(&reports.queue).await
}

#[tokio::test]
async fn a_backup_that_lacks_pruned_events_is_refused() -> Result<()> {
    let reports = Reports::new("old backup", Source::Polling).await?;
    let Reports { env, operator, .. } = &reports;
    env.backdate_writes().await?;
    let mut relay = env.start_relay().await?;
    let old =
        "select postrider.emit('order', '1', 'changed', '1', occurred_at => now() - interval '9 days')::text";
    let ids =
        [env.text(old).await?, env.text(old).await?, reports.emit("'order', '1'", "new", "null").await?];
    reports.consume(3).await?;
    env.wait_acknowledged().await?;
    expect(&operator.admin, "prune --older-than 7d --yes", 0).await?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");

    let (start, forget) =
        ("consumers start report-worker --restored", "delete from postrider.inbox where message_id =");
    env.execute(&format!("{forget} '{}'", ids[2])).await?;
    expect(&operator.program, start, 0).await?;
    env.execute(&format!("{forget} '{}'", ids[1])).await?;
    let (_, refusal) = expect(&operator.program, start, 1).await?;
    ensure!(refusal.contains("lacks events that have been pruned"), "{refusal}");
    // The consumer has run since the restore.
    env.execute("insert into postrider.inbox (consumer, message_id, status, completed_at) values ('report-worker', 'later', 'completed', now())").await?;
    ensure!(expect(&operator.program, start, 1).await?.1.contains("lacks events that have been pruned"));
    expect(&operator.program, &format!("{start} --since 1d"), 0).await?;
    // That loss does not count against the later backups.
    expect(&operator.program, start, 0).await?;
    assert_eq!(reports.queue.depth().await?, 1);
    relay.expect_drain().await?;
    delete(&reports.queue).await
}
