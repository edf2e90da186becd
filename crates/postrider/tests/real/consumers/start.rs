//! `consumers start` with restricted logins: the order of the history, the relay's pause, and queues that are in use.

use std::cell::Cell;
use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempPath;
use testenv::consumer::{Consumer, Delivery, Queue, take_ready};
use testenv::relay::Program;
use testenv::{Postgres, PostgresOptions, Scope, Source, eventually};

use super::configured;
use crate::support::{BINARY, LIMIT, TestEnv, expect, observe_for, with_shared_broker};

/// The logins of an operator, who has only the privileges that the manual names, and the configuration file.
pub(super) struct Operator {
    pub(super) program: Program,
    /// The same configuration with an administrator's logins.
    pub(super) admin: Program,
    file: TempPath,
}

impl Operator {
    /// The operator may declare the queues whose names begin with `prefix`, and bind them to `exchange`.
    pub(super) async fn new(env: &TestEnv, prefix: &str, exchange: &str) -> Result<Self> {
        let (scope, role) = (&env.scope, env.scope.named("operator"));
        let password = testenv::postgres::fast_password("relay-secret");
        env.execute(&format!("create role {role} login password '{password}' in role OPERATOR_ROLE")).await?;
        scope.ctl().add_user(&role, "br0ker-secret").await?;
        let own = format!("^{prefix}");
        let patterns = [&own, &format!("{own}|^amq\\.default$"), &format!("{own}|^{exchange}$")];
        scope.ctl().set_permissions(scope.vhost(), &role, patterns.map(String::as_str)).await?;
        let (admin, file) = configured(&env.admin, "")?;
        let program = admin
            .clone()
            .set("postgres.url", scope.postgres_url(&role, "relay-secret"))
            .set("rabbitmq.url", scope.amqp_url_for(&role, "br0ker-secret"));
        Ok(Self { program, admin, file })
    }

    pub(super) fn describe(&self, sections: &str) -> Result<()> {
        Ok(std::fs::write(&self.file, sections)?)
    }
}

pub(super) async fn with_source(test: &str, source: Source) -> Result<TestEnv> {
    let scope = TestEnv::scope_with_schema(test).await?;
    TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await
}

fn section(name: &str, bind: &str) -> String {
    format!("[[consumer]]\nname = '{name}'\nbind = {bind}\ninbox = false\nhistory = true\n")
}

/// The ids of the messages in the order in which each has first arrived.
fn first_arrivals(deliveries: &[Delivery]) -> Vec<&str> {
    let mut seen = HashSet::new();
    deliveries.iter().map(Delivery::message_id).filter(|id| seen.insert(*id)).collect()
}

pub(super) async fn delete(queue: &Queue) -> Result<()> {
    queue.delete().await?;
    Queue::existing(queue.url(), &format!("{}.parked", queue.name())).delete().await
}

/// Writes events of one aggregate under its lock. Each transaction gets its id `head_start` seconds before it takes the lock.
///
/// The pause between the events grows, so that `consumers start` can catch up with the writers even on a slow machine.
pub(super) async fn write(env: &TestEnv, kind: &str, head_start: f64, is_writing: &Cell<bool>) -> Result<()> {
    let sql = env.scope.connect().await?;
    let began = std::time::Instant::now();
    while is_writing.get() {
        let pause = 0.03 + began.elapsed().as_secs_f64() / 100.0;
        sql.batch_execute(&format!(
            "begin; select pg_current_xact_id(), pg_sleep({head_start}); select pg_advisory_xact_lock(hashtext('{kind}'));
             select postrider.emit('{kind}', '1', 'changed', '{{}}'); commit; select pg_sleep({pause})"
        ))
        .await?;
    }
    Ok(())
}

/// The ids of the events that [`write`] has committed, in commit order.
pub(super) async fn written(env: &TestEnv, kind: &str) -> Result<Vec<String>> {
    let query = "select id::text from postrider.outbox where aggregate_type = $1 order by insert_order";
    Ok(env.sql.query(query, &[&kind]).await?.iter().map(|row| row.get(0)).collect())
}

#[tokio::test]
async fn simultaneous_starts_keep_commit_order_and_delay_nobody_for_long() -> Result<()> {
    let start = |source| Box::pin(start_three(source));
    tokio::try_join!(start(Source::Wal), start(Source::Polling)).map(drop)
}

async fn start_three(source: Source) -> Result<()> {
    // On a shared server, the open transaction would keep other tests from creating their slots.
    let server =
        Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(source) }).await?;
    let scope = Scope::create(with_shared_broker(&server).await?, "start order").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let prefix = env.scope.named("new");
    let operator = Operator::new(&env, &prefix, env.name()).await?;
    let names = [1, 2, 3].map(|number| format!("{prefix}{number}"));
    operator.describe(&names.each_ref().map(|name| section(name, "'order.*'")).concat())?;
    let mut relay = env.start_relay().await?;
    let bystander = Consumer::start(&env.queue).await?;
    let open = env.scope.connect().await?;
    open.batch_execute("begin; select postrider.emit('invoice', '1', 'changed', '{}')").await?;

    let is_writing = Cell::new(true);
    let starts = async {
        bystander.wait_distinct(5, LIMIT).await?;
        let lines = names.each_ref().map(|name| format!("consumers start {name}"));
        try_join_all(lines.iter().map(|line| expect(&operator.program, line, 0))).await?;
        bystander.wait_distinct(bystander.distinct() + 5, LIMIT).await?;
        is_writing.set(false);
        anyhow::Ok(())
    };
    let writers = try_join_all([0.0, 0.05, 0.2].map(|time| write(&env, "order", time, &is_writing)));
    tokio::try_join!(starts, writers)?;
    open.batch_execute("rollback").await?;
    env.wait_acknowledged().await?;

    let expected = written(&env, "order").await?;
    for name in &names {
        let queue = Queue::existing(&env.scope.amqp_url(), name);
        assert_eq!(first_arrivals(&take_ready(&queue).await?), expected, "{source}");
        delete(&queue).await?;
    }
    let arrivals = bystander.stop().await?;
    let gaps =
        arrivals.windows(2).filter_map(|pair| pair[1].arrived_at.duration_since(pair[0].arrived_at).ok());
    let longest = gaps.max().context("receive events")?;
    ensure!(longest < Duration::from_secs(5), "another consumer has waited for {longest:?} with {source}");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_start_waits_until_a_commit_that_the_relay_has_sent_is_visible() -> Result<()> {
    const WAITING: &str =
        "select pid from pg_stat_activity where wait_event = 'SyncRep' and query like '%emit%'";
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::on_server(&server, "start late").await?;
    let name = env.scope.named("new");
    let operator = Operator::new(&env, &name, env.name()).await?;
    operator.describe(&section(&name, "'order.*'"))?;
    let queue = Queue::existing(&env.scope.amqp_url(), &name);
    let set_standbys = async |names: &str| {
        env.execute(&format!("alter system set synchronous_standby_names = '{names}'")).await?;
        env.execute("select pg_reload_conf()").await?;
        let is_set = async || Ok((env.text("show synchronous_standby_names").await? == names).then_some(()));
        eventually("the setting", LIMIT, is_set).await?;
        // The checkpointer puts the setting into effect.
        env.execute("checkpoint").await
    };

    // A commit that waits for a standby is in the WAL, and stays invisible for as long as its process is stopped.
    set_standbys("absent").await?;
    let writer = env.scope.connect().await?;
    let commit = async {
        anyhow::Ok(writer.batch_execute("select postrider.emit('order', '1', 'late', '{}')").await?)
    };
    let start = async {
        let waiting =
            async || Ok(env.sql.query_opt(WAITING, &[]).await?.map(|row| Pid::from_raw(row.get(0))));
        let backend = eventually("the commit to wait", LIMIT, waiting).await?;
        kill(backend, Signal::SIGSTOP)?;
        let while_hidden = async {
            set_standbys("").await?;
            let relay = env.start_relay().await?;
            if Source::selected() == Source::Wal {
                env.next_message().await?;
            }
            let command = operator.program.start(&["consumers", "start", &name])?;
            let is_recorded =
                async || Ok(env.sql.query_opt("select from postrider.consumer", &[]).await?.map(drop));
            eventually("the start", LIMIT, is_recorded).await.with_context(|| command.log_text())?;
            observe_for(Duration::from_secs(2)).await;
            anyhow::Ok((relay, command))
        };
        let started = while_hidden.await;
        kill(backend, Signal::SIGCONT)?;
        started
    };
    let ((), (mut relay, mut command)) = tokio::try_join!(commit, Box::pin(start))?;
    ensure!(command.wait_exit(LIMIT).await?.success(), "{}", command.log_text());
    env.wait_acknowledged().await?;
    assert_eq!(first_arrivals(&take_ready(&queue).await?), written(&env, "order").await?);
    delete(&queue).await?;
    relay.expect_drain().await
}

/// Runs a command that must succeed, while each service writes events of one type.
async fn under_traffic(program: &Program, line: &str, writers: [(&TestEnv, &str); 2]) -> Result<()> {
    let is_writing = Cell::new(true);
    let run = async {
        expect(program, line, 0).await?;
        is_writing.set(false);
        anyhow::Ok(())
    };
    tokio::try_join!(run, try_join_all(writers.map(|(env, kind)| write(env, kind, 0.0, &is_writing))))?;
    for (env, kind) in writers {
        emit(env, kind).await?;
        env.wait_acknowledged().await?;
    }
    Ok(())
}

async fn emit(env: &TestEnv, kind: &str) -> Result<()> {
    env.execute(&format!("select postrider.emit('{kind}', '1', 'changed', '{{}}')")).await
}

/// Checks that each of these events has arrived, and in this order.
fn expect_order(deliveries: &[Delivery], expected: &[String]) -> Result<()> {
    let mut arrived = first_arrivals(deliveries);
    arrived.retain(|id| expected.iter().any(|other| other == id));
    ensure!(!expected.is_empty() && arrived == expected, "expected {expected:?}, but received {arrived:?}");
    Ok(())
}

#[tokio::test]
async fn a_queue_gets_a_new_pattern_and_a_second_service_and_loses_nothing() -> Result<()> {
    let (shop, mut crm) =
        (with_source("start shop", Source::Polling).await?, with_source("start crm", Source::Wal).await?);
    crm.set("rabbitmq.exchange", shop.name());
    let name = shop.scope.named("both");
    let (first, second) =
        tokio::try_join!(Operator::new(&shop, &name, shop.name()), Operator::new(&crm, &name, shop.name()))?;
    let (start, queue) = (format!("consumers start {name}"), Queue::existing(&shop.scope.amqp_url(), &name));
    let mut relays = [shop.start_relay().await?, crm.start_relay().await?];
    let kinds = [(&shop, "order"), (&shop, "invoice"), (&crm, "customer")];
    for (env, kind) in kinds {
        emit(env, kind).await?;
    }
    first.describe(&section(&name, "'order.*'"))?;
    expect(&first.program, &start, 0).await?;
    second.describe(&section(&name, "'customer.*'"))?;
    let (_, refusal) = expect(&second.program, &start, 1).await?;
    ensure!(refusal.contains("add --existing-queue"), "{refusal}");
    under_traffic(&second.program, &format!("{start} --existing-queue"), [kinds[0], kinds[2]]).await?;

    let consumer = Consumer::start(&queue).await?;
    first.describe(&section(&name, "['order.*', 'invoice.*']"))?;
    under_traffic(&first.program, &start, [kinds[0], kinds[1]]).await?;
    ensure!(expect(&second.program, &start, 0).await?.0.contains("already been started"));
    let (_, refusal) = expect(&first.program, &format!("{start} --restored"), 1).await?;
    ensure!(refusal.contains("stop all processes"), "{refusal}");
    let expected = try_join_all(kinds.map(|(env, kind)| written(env, kind))).await?;
    consumer.wait_distinct(expected.iter().map(Vec::len).sum(), LIMIT).await?;
    let arrived = consumer.stop().await?;
    expected.iter().try_for_each(|ids| expect_order(&arrived, ids))?;

    // The first service now binds the second one's pattern too, and sends its own events again past the other's.
    first.describe(&section(&name, "['order.*', 'invoice.*', 'customer.*']"))?;
    expect(&first.program, &start, 0).await?;
    for (env, kind) in kinds {
        emit(env, kind).await?;
        env.wait_acknowledged().await?;
    }
    under_traffic(&first.program, &format!("{start} --restored"), [kinds[0], kinds[2]]).await?;
    let arrived = take_ready(&queue).await?;
    expect_order(&arrived, &written(&shop, "order").await?)?;
    expect_order(&arrived, &written(&shop, "invoice").await?)?;
    expect_order(&arrived, &written(&crm, "customer").await?[expected[2].len()..])?;
    for relay in &mut relays {
        relay.expect_drain().await?;
    }
    delete(&queue).await
}
