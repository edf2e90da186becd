//! Conditions that are slow but healthy. Each lasts longer than the deadline, and no handler may run twice.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Pooler;
use testenv::consumer::Message;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::env::{PASSWORD, TestEnv, alone};
use crate::loops::{Consumer, DEADLINE, SHORT_TIMEOUT, Subject};
use crate::neighbour::{self, Neighbour, SHORT_REQUEST};
use crate::remote_service::RemoteService;

/// Long enough for a deadline to pass, and for several heartbeats to look at the session afterwards.
const SLOW: Duration = Duration::from_secs(20);

/// Makes the claim of the message `claim` take one second, and the commit of the message `commit` the given time.
/// `slow_phases` counts those that have begun.
async fn slow_down_phases(env: &TestEnv, commit: Duration) -> Result<()> {
    env.execute(&format!(
        "create sequence slow_phases;
         grant all on slow_phases to public;
         create function be_slow() returns trigger language plpgsql as $$
         begin
             perform nextval('public.slow_phases');
             perform pg_sleep(tg_argv[0]::float8);
             return new;
         end $$;
         create trigger slow_claim before insert on postrider.inbox
             for each row when (new.message_id = 'claim') execute function be_slow(1);
         create constraint trigger slow_commit after insert on handled initially deferred
             for each row when (new.id = 'commit') execute function be_slow({})",
        commit.as_secs()
    ))
    .await
}

/// A message whose handler lifts the statement timeout, and then runs this statement.
fn without_timeout(id: &str, statement: &str) -> Message {
    alone(id, "query", &format!("set local statement_timeout = 0\n{statement}"))
}

/// Three messages that are slow in a handler's statement, between its statements, and in the commit.
fn slow_messages(duration: Duration) -> [Message; 3] {
    let statement = format!("select nextval('slow_phases'), pg_sleep({})", duration.as_secs());
    [
        without_timeout("statement", &statement),
        alone("between", "busy", &duration.as_millis().to_string()),
        alone("commit", "placed", "{}"),
    ]
}

async fn start(subject: Subject, env: &TestEnv, port: u16) -> Result<Consumer> {
    let consumer = subject
        .start_at(env, port, |it| {
            it.statement_timeout = Some(SHORT_TIMEOUT);
            // The broker must not take a paused process for dead.
            it.amqp_url.push_str("?heartbeat=60");
        })
        .await?;
    consumer.wait_status("ready").await?;
    Ok(consumer)
}

async fn start_pooler(env: &TestEnv, size: usize) -> Result<Pooler> {
    Pooler::with_size(env.scope.addresses().postgres_port, &env.role, PASSWORD, size).await
}

/// Waits for this many effects, and checks that no handler has run twice and that the loop is ready afterwards.
async fn expect_one_run_each(env: &TestEnv, consumer: &Consumer, messages: u32) -> Result<()> {
    let runs = "(select last_value from handled_position_seq)";
    env.wait_until(&format!("select count(*) = {messages} or {runs} > {messages} from handled")).await?;
    let runs = env.number(runs).await?;
    let outcomes = consumer.lines("outcome ");
    ensure!(runs == messages, "the handlers of {messages} messages have run {runs} times: {outcomes:?}");
    consumer.wait_status("ready").await?;
    env.expect_no_failure().await
}

/// The handler has the only connection, so no heartbeat and no search for due retries gets through.
pub(super) async fn short_statements_through_a_full_pooler_run_once(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let pooler = start_pooler(&env, 1).await?;
    let consumer = start(subject.with_workers(1), &env, pooler.port()).await?;
    let earlier = consumer.lines("status ").len();
    env.send([alone("E-1", "query", &["select pg_sleep(0.25)"; 100].join("\n"))]).await?;
    expect_one_run_each(&env, &consumer, 1).await?;
    let changes = consumer.lines("status ").split_off(earlier);
    ensure!(changes.is_empty(), "the status has changed while statements were answered: {changes:?}");
    Ok(())
}

pub(super) async fn slow_phases_run_once(subject: Subject) -> Result<()> {
    let subject = subject.with_workers(4);
    tokio::try_join!(
        async { check_with_heartbeats(subject).await.context("with direct connections") },
        async { check_with_a_full_pool(subject).await.context("with a full pool") },
    )
    .map(drop)
}

/// The server can be asked about each session. The fourth handler reads a result that flows slowly but steadily.
async fn check_with_heartbeats(subject: Subject) -> Result<()> {
    // The last megabytes are still in the sockets' buffers when the session becomes idle. At this rate, they arrive well
    // within the deadline.
    const BYTES_PER_SECOND: u32 = 2_000_000;
    const ROW_BYTES: u32 = 50_000;
    let env = TestEnv::new().await?;
    slow_down_phases(&env, SLOW).await?;
    let consumer = start(subject, &env, env.scope.addresses().postgres_port).await?;
    consumer.database.rate(Some(BYTES_PER_SECOND));
    let rows = SLOW.as_secs() * u64::from(BYTES_PER_SECOND / ROW_BYTES);
    let result = format!("select repeat('x', {ROW_BYTES}) from generate_series(1, {rows})");
    env.send(slow_messages(SLOW).into_iter().chain([without_timeout("result", &result)])).await?;
    expect_one_run_each(&env, &consumer, 4).await
}

/// Three transactions fill the pool, so there is no evidence about them. A fourth has to wait for a connection.
async fn check_with_a_full_pool(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    slow_down_phases(&env, SLOW).await?;
    let pooler = start_pooler(&env, 3).await?;
    let consumer = start(subject, &env, pooler.port()).await?;
    env.send(slow_messages(SLOW)).await?;
    env.wait_until("select last_value >= 3 from handled_position_seq").await?;
    env.send([alone("waiting", "placed", "{}")]).await?;
    expect_one_run_each(&env, &consumer, 4).await
}

pub(super) async fn a_busy_process_runs_each_handler_once(subject: Subject) -> Result<()> {
    // Pausing the Rust driver blocks its thread, which the other loops' scenarios must not share.
    spawn_blocking(move || Builder::new_current_thread().enable_all().build()?.block_on(check_pause(subject)))
        .await?
}

/// The process runs no code for longer than the deadline, as with a busy event loop or a long garbage collection.
/// Meanwhile the answers to a claim, a statement and a commit arrive, and their sessions become idle.
async fn check_pause(subject: Subject) -> Result<()> {
    const PHASE: Duration = Duration::from_secs(1);
    let env = TestEnv::new().await?;
    slow_down_phases(&env, PHASE).await?;
    let consumer = start(subject.with_workers(4), &env, env.scope.addresses().postgres_port).await?;
    env.send(slow_messages(PHASE).into_iter().chain([alone("claim", "placed", "{}")])).await?;
    env.wait_until("select last_value >= 3 from slow_phases").await?;
    consumer.pause(DEADLINE + 3 * PHASE).await?;
    expect_one_run_each(&env, &consumer, 4).await
}

/// The neighbour takes the free connections for so long that the retries look frozen, and then keeps them busy.
pub(super) async fn slow_retries_end_no_request_of_a_neighbour(subject: Subject) -> Result<()> {
    const RETRIES: usize = 6;
    const FREE: usize = 2;
    /// `postrider.inbox_heartbeat` suspects a process after 20 seconds.
    const LONG_REQUEST: Duration = Duration::from_secs(22);
    /// Long enough for a heartbeat.
    const HEARTBEAT: Duration = Duration::from_secs(5);

    let env = TestEnv::new().await?;
    env.execute(neighbour::SCHEMA).await?;
    env.execute("alter table handled add constraint down check (false)").await?;
    let service = RemoteService::start(RETRIES).await?;
    let pooler = start_pooler(&env, RETRIES + FREE).await?;
    let consumer = start(subject.with_workers(RETRIES), &env, pooler.port()).await?;
    env.send((0..RETRIES).map(|number| service.message(&number.to_string()))).await?;
    env.wait_until(&format!("select count(*) = {RETRIES} from postrider.inbox_deferred")).await?;
    env.execute("alter table handled drop constraint down").await?;
    service.wait_calls(RETRIES).await?;

    let web = Neighbour::start(&env, pooler.port(), 2 * FREE, SHORT_REQUEST).await?;
    sleep(HEARTBEAT).await;
    Neighbour::start(&env, pooler.port(), FREE, LONG_REQUEST).await?.finish(&env).await?;
    sleep(HEARTBEAT).await;
    service.release();
    env.wait_handled(RETRIES).await?;
    web.finish(&env).await?;
    ensure!(service.calls() == RETRIES, "{RETRIES} retries have made {} calls", service.calls());
    consumer.wait_status("ready").await.map(drop)
}
