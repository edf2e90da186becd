//! A seeded test of `sql/inbox_deferred.sql`, with concurrent deliveries, copies, retries, kills and an operator.
//!
//! The seed fixes the messages and each session's choices. The timing of the sessions varies between runs.
//! `DEFERRED_SEEDS` sets the number of seeds for each isolation level. `deferred_progress` checks the rules of progress.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use futures_util::future::try_join_all;
use testenv::Sql;
use tokio::time::{sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::fixture::{InboxDatabase, LIMIT};

const AGGREGATES: usize = 6;
const MESSAGES: i64 = 12;
const TABLES: &str = "create table effect (position serial, aggregate text, id text);
    grant all on effect, effect_position_seq to postrider_consumer";
const PAUSE: Duration = Duration::from_millis(5);

/// Returns a row for each aggregate whose first message is not its only head.
const ORPHANS: &str = "select aggregate from (
        select *, row_number() over (partition by key order by rank, number) as place
        from postrider.inbox_deferred where key is not null) ordered
    where (place = 1) <> (state <> 'blocked') or (place = 1) <> (due_at is not null)
        or credit is not null and state <> 'retrying'";

#[derive(Clone, Debug)]
struct Message {
    id: String,
    aggregate: String,
    seq: Option<i64>,
}

/// What the sessions of one run share.
struct Run {
    db: InboxDatabase,
    isolation: &'static str,
    /// How often each message will still fail.
    failures: RefCell<BTreeMap<String, u32>>,
    /// The messages that the broker has handed out. A copy of each can arrive at any time.
    delivered: RefCell<Vec<Message>>,
    /// The messages that the operator has tried to discard, and those for which that was confirmed.
    condemned: RefCell<BTreeSet<String>>,
    discarded: RefCell<BTreeSet<String>>,
    /// The results of all calls, to show that the run has reached the interesting ones.
    seen: RefCell<BTreeSet<String>>,
    finished: Cell<bool>,
}

#[tokio::test]
async fn each_message_has_one_effect_in_order_or_was_discarded() -> Result<()> {
    let seeds = std::env::var("DEFERRED_SEEDS").map_or(Ok(2), |seeds| seeds.parse())?;
    let mut results = BTreeSet::new();
    for seed in 0..seeds {
        for (offset, isolation) in (0..).zip(["read committed", "repeatable read", "serializable"]) {
            let seed = seed * 3 + offset;
            results.extend(
                Box::pin(check(seed, isolation))
                    .await
                    .with_context(|| format!("seed {seed}, {isolation}"))?,
            );
        }
    }
    let expected = [
        "claim defer",
        "claim duplicate",
        "defer blocked",
        "defer retrying",
        "settle handled",
        "settle retrying",
        "settle stopped",
        "retry retrying",
        "discard discarded",
        "killed",
    ];
    for result in expected {
        assert!(results.contains(result), "no call had the result {result:?}: {results:?}");
    }
    Ok(())
}

async fn check(seed: u64, isolation: &'static str) -> Result<BTreeSet<String>> {
    let mut rng = Rng::with_seed(seed);
    let queues: Vec<_> = (0..AGGREGATES).map(|aggregate| messages(aggregate, &mut rng)).collect();
    let failures =
        queues.iter().flatten().map(|message| (message.id.clone(), rng.u32(..12).saturating_sub(8)));
    let run = Run {
        db: InboxDatabase::new("deferred model", TABLES).await?,
        isolation,
        failures: RefCell::new(failures.collect()),
        delivered: RefCell::default(),
        condemned: RefCell::default(),
        discarded: RefCell::default(),
        seen: RefCell::default(),
        finished: Cell::new(false),
    };
    let mut session = || Session { run: &run, sql: None, rng: rng.fork() };
    let deliveries =
        try_join_all(queues.iter().map(|queue| session().deliver_all(queue)).collect::<Vec<_>>());
    let retries = try_join_all([session(), session(), session()].map(Session::retry_until_finished));
    let (copies, operator) = (session().deliver_copies(), session().operate());
    let admin = run.db.connect().await?;
    let drain = async {
        deliveries.await?;
        while run.db.number("select count(*) from postrider.inbox_deferred").await? > 0 {
            sleep(PAUSE * 10).await;
        }
        run.finished.set(true);
        anyhow::Ok(())
    };
    let all = async { tokio::try_join!(drain, retries, copies, operator, disturb(&run, &admin, rng.fork())) };
    if timeout(LIMIT, Box::pin(all)).await.ok().transpose()?.is_none() {
        let stuck = admin.query_one("select json_agg(d)::text from postrider.inbox_deferred d", &[]).await?;
        bail!("these messages are stuck: {:?}", stuck.get::<_, Option<String>>(0));
    }

    let ids = async |query: &str| -> Result<Vec<String>> {
        Ok(admin.query(query, &[]).await?.iter().map(|row| row.get(0)).collect())
    };
    let discarded =
        BTreeSet::from_iter(ids("select message_id from postrider.inbox where outcome = 'discarded'").await?);
    ensure!(run.discarded.borrow().is_subset(&discarded) && discarded.is_subset(&run.condemned.borrow()));
    let all: BTreeSet<_> = queues.iter().flatten().map(|message| message.id.clone()).collect();
    let expected: Vec<_> = all.difference(&discarded).cloned().collect();
    assert_eq!(ids("select id from effect order by aggregate, position").await?, expected, "seed {seed}");
    Ok(run.seen.take())
}

/// The messages of one aggregate, in the order of delivery. Their ids sort in the order of their effects.
///
/// Every second aggregate has sequence numbers, and some of its messages are delivered out of order.
fn messages(aggregate: usize, rng: &mut Rng) -> Vec<Message> {
    let numbered = aggregate.is_multiple_of(2);
    let mut messages: Vec<_> = (1..=MESSAGES)
        .map(|seq| Message {
            id: format!("{aggregate}-{seq:02}"),
            aggregate: format!("order/{aggregate}"),
            seq: numbered.then_some(seq),
        })
        .collect();
    for window in messages.chunks_mut(4).filter(|_| numbered) {
        if rng.bool() {
            rng.shuffle(window);
        }
    }
    messages
}

/// Kills sessions, shortens the pauses and leases, and checks that no message is orphaned.
async fn disturb(run: &Run, admin: &Sql, mut rng: Rng) -> Result<()> {
    const HASTEN: &str = "update postrider.inbox_deferred set due_at = clock_timestamp() where number in (
        select number from postrider.inbox_deferred where due_at > clock_timestamp() for update skip locked)";
    const KILL: &str = "select pg_terminate_backend(pid) from (select pid from pg_stat_activity
        where datname = current_database() and application_name = 'model' order by xact_start limit 1) oldest";
    while !run.finished.get() {
        let orphans = admin.query(ORPHANS, &[]).await?;
        ensure!(orphans.is_empty(), "{} has no head, or several", orphans[0].get::<_, String>(0));
        admin.batch_execute(if rng.u32(..5) == 0 { KILL } else { HASTEN }).await?;
        sleep(PAUSE * 4).await;
    }
    Ok(())
}

/// Why a step has to be repeated, or the run has failed.
enum Interruption {
    Killed,
    Conflict,
    Failed(anyhow::Error),
}

impl From<tokio_postgres::Error> for Interruption {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.code().map(tokio_postgres::error::SqlState::code) {
            None | Some("57P01") => Self::Killed,
            // The loops also repeat a call that has exceeded its `lock_timeout` because another session was slow.
            Some("40001" | "55P03") => Self::Conflict,
            // This includes deadlocks, which the functions must not cause.
            Some(_) => Self::Failed(error.into()),
        }
    }
}

type Step<T> = Result<T, Interruption>;

struct Session<'a> {
    run: &'a Run,
    sql: Option<Sql>,
    rng: Rng,
}

impl Session<'_> {
    async fn deliver_all(mut self, queue: &[Message]) -> Result<()> {
        for message in queue {
            self.run.delivered.borrow_mut().push(message.clone());
            // The broker delivers the message again until it is acknowledged.
            let mut redelivered = false;
            loop {
                match self.survive(async |session| session.deliver(message, redelivered).await).await? {
                    Some(true) => break,
                    Some(false) => sleep(PAUSE).await,
                    None => redelivered = true,
                }
            }
            sleep(PAUSE * self.rng.u32(..8)).await;
        }
        Ok(())
    }

    /// Delivers copies of earlier messages. They stand for duplicates from the sender, and for a process that still works on
    /// a message after it has lost its broker connection.
    async fn deliver_copies(mut self) -> Result<()> {
        while !self.run.finished.get() {
            let age = if self.rng.bool() { self.rng.usize(..3) } else { self.rng.usize(..40) };
            let copy = self.run.delivered.borrow().iter().rev().nth(age).cloned();
            if let Some(copy) = copy {
                self.survive(async |session| session.deliver(&copy, false).await).await?;
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns whether the message can be acknowledged.
    async fn deliver(&mut self, message: &Message, redelivered: bool) -> Step<bool> {
        let mut verdict = String::new();
        if redelivered {
            let start = "select verdict from postrider.inbox_start_in_order('c', $1, $2)";
            verdict = self.call("start", start, &[&message.id, &message.aggregate]).await?;
        }
        if !matches!(&*verdict, "defer" | "exhausted") {
            verdict = self.attempt(message, None).await?;
        }
        let reason = match &*verdict {
            "process" | "duplicate" => return Ok(true),
            "defer" => None,
            "exhausted" => Some("crashed"),
            other => Some(other),
        };
        let defer = "select postrider.inbox_defer('c', $1, 'body', '{}', '1 hour', $2, 'error', aggregate => $3, seq => $4)
            from set_config('postrider.may_hold', $5, true)";
        // The libraries of 0.4.0 cannot hold a delivery.
        let may_hold = if self.rng.u32(..4) == 0 { "off" } else { "on" };
        let result = self
            .call("defer", defer, &[&message.id, &reason, &message.aggregate, &message.seq, &may_hold])
            .await?;
        assert!(result != "hold" || may_hold == "on");
        Ok(result != "hold")
    }

    async fn retry_until_finished(mut self) -> Result<()> {
        let mut bookmark = None;
        while !self.run.finished.get() {
            self.survive(async |session| session.retry(&mut bookmark).await).await?;
        }
        Ok(())
    }

    async fn retry(&mut self, bookmark: &mut Option<String>) -> Step<()> {
        let alone = self.rng.bool();
        let take = "select * from postrider.inbox_take('c', alone => $1, bookmark => $2)";
        let taken = self.sql().query_one(take, &[&alone, bookmark]).await?;
        *bookmark = taken.get("bookmark");
        if taken.get::<_, &str>("verdict") != "retry" {
            sleep(PAUSE).await;
            return Ok(());
        }
        let message =
            Message { id: taken.get("message_id"), aggregate: taken.get("aggregate"), seq: taken.get("seq") };
        let (number, attempt): (i64, i64) = (taken.get("number"), taken.get("attempt"));
        let verdict = self.attempt(&message, Some(number)).await?;
        let reason = ["failed", "poison", "early"].into_iter().find(|reason| *reason == verdict);
        let settle = "select postrider.inbox_settle($1, $2, '1 hour', $3, 'error')";
        self.call("settle", settle, &[&number, &attempt, &reason]).await.map(drop)
    }

    /// Claims and handles a message. Returns the verdict, or the reason of the handler's failure.
    async fn attempt(&mut self, message: &Message, taken: Option<i64>) -> Step<String> {
        let begin =
            format!("begin isolation level {}; set local postrider.any_isolation = on", self.run.isolation);
        self.sql().batch_execute(&begin).await?;
        let claim = "select postrider.inbox_claim_in_order('c', $1, '', 'body', $2, $3, true, taken => $4)";
        let mut verdict =
            self.call("claim", claim, &[&message.id, &message.aggregate, &message.seq, &taken]).await?;
        if verdict == "process" {
            let effect = "insert into effect (aggregate, id) values ($1, $2)";
            self.sql().execute(effect, &[&message.aggregate, &message.id]).await?;
            sleep(PAUSE * self.rng.u32(..3)).await;
            if let Some(left @ 1..) = self.run.failures.borrow_mut().get_mut(&message.id) {
                *left -= 1;
                (if self.rng.u32(..4) == 0 { "poison" } else { "failed" }).clone_into(&mut verdict);
            }
        }
        self.sql().batch_execute(if verdict == "process" { "commit" } else { "rollback" }).await?;
        Ok(verdict)
    }

    async fn operate(mut self) -> Result<()> {
        while !self.run.finished.get() {
            self.survive(Self::decide).await?;
            sleep(PAUSE * 4).await;
        }
        Ok(())
    }

    async fn decide(&mut self) -> Step<()> {
        self.sql().batch_execute("reset role").await?;
        let rows =
            self.sql().query("select number, message_id, state from postrider.inbox_deferred", &[]).await?;
        let discards = self.rng.u32(..6) == 0;
        let eligible: Vec<&Row> =
            rows.iter().filter(|row| discards || row.get::<_, &str>("state") != "blocked").collect();
        let Some(row) = self.rng.choice(eligible) else { return Ok(()) };
        let (number, id): (i64, String) = (row.get("number"), row.get("message_id"));
        if discards {
            self.run.condemned.borrow_mut().insert(id.clone());
            if self.call("discard", "select postrider.inbox_discard($1)", &[&number]).await? == "discarded" {
                self.run.discarded.borrow_mut().insert(id);
            }
        } else {
            self.call("retry", "select postrider.inbox_retry($1)", &[&number]).await?;
        }
        Ok(())
    }

    async fn call(&self, name: &str, query: &str, parameters: &[&(dyn ToSql + Sync)]) -> Step<String> {
        let result: String = self.sql().query_one(query, parameters).await?.get(0);
        if matches!(&*result, "stale" | "mismatch" | "full") {
            return Err(Interruption::Failed(anyhow::anyhow!("{name} returned {result} for {parameters:?}")));
        }
        self.run.seen.borrow_mut().insert(format!("{name} {result}"));
        Ok(result)
    }

    /// Runs a step, connecting first if necessary. Returns `None` if it was interrupted.
    async fn survive<T>(&mut self, step: impl AsyncFnOnce(&mut Self) -> Step<T>) -> Result<Option<T>> {
        let mut setup = Ok(());
        if self.sql.is_none() {
            self.sql = Some(self.run.db.connect().await?);
            setup =
                self.sql().batch_execute("set role postrider_consumer; set application_name = model").await;
        }
        let result = if let Err(error) = setup { Err(error.into()) } else { step(self).await };
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(Interruption::Failed(error)) => return Err(error),
            Err(Interruption::Conflict) if self.sql().batch_execute("rollback").await.is_ok() => {}
            Err(_) => {
                self.run.seen.borrow_mut().insert("killed".to_owned());
                self.sql = None;
            }
        }
        Ok(None)
    }

    fn sql(&self) -> &Sql {
        self.sql.as_ref().expect("steps run through survive")
    }
}
