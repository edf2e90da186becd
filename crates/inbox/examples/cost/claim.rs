//! Compares the latency of a claim with that of a plain INSERT.
//!
//! Each round runs every variant once, so that changes in machine load affect all of them equally.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use postrider_inbox::{Inbox, Message, Verdict, content_sha256};
use testenv::Sql;
use tokio_postgres::types::Type;
use tokio_postgres::{Statement, Transaction};

use crate::InboxDatabase;
use crate::times::Times;

const RUNS: usize = 5;
const ROUNDS: usize = 4000;
const BODY: &[u8] = &[b'x'; 300];
/// Inserts the same row as a claim, into a table with the same columns and indexes.
const INSERT: &str = "insert into bare (consumer, source, message_id, content_sha256, status, completed_at)
    values ($1, '', $2, $3, 'completed', clock_timestamp()) on conflict do nothing";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A prepared INSERT, which is the lower bound.
    Prepared,
    /// An INSERT that is parsed, bound and executed in one round trip, as a claim is.
    Insert,
    Claim,
    Numbered,
    Duplicate,
}

const KINDS: [(Kind, &str); 5] = [
    (Kind::Prepared, "insert, prepared"),
    (Kind::Insert, "insert, parsed each time"),
    (Kind::Claim, "claim: process"),
    (Kind::Numbered, "claim with a number: process"),
    (Kind::Duplicate, "claim: duplicate"),
];

/// The latencies of each variant in one run: of the statement, and of its whole transaction.
#[derive(Default)]
struct Run([(Times, Times); KINDS.len()]);

pub(crate) async fn run() -> Result<()> {
    let db = InboxDatabase::start().await?;
    let mut sql = db.connect().await?;
    sql.batch_execute("create table bare (like postrider.inbox including all)").await?;
    let insert = sql.prepare_typed(INSERT, &[Type::TEXT, Type::TEXT, Type::BYTEA]).await?;
    println!("claim: {ROUNDS} rounds, a content of {} bytes; median of {RUNS} runs, in ms\n", BODY.len());
    let mut runs = Vec::new();
    for run in 0..=RUNS {
        let timings = measure(&mut sql, &insert, run).await?;
        // The first run is a warm-up.
        if run > 0 {
            runs.push(timings);
        }
    }
    let median = |at: usize, share: f64, of: fn(&mut (Times, Times)) -> &mut Times, runs: &mut Vec<Run>| {
        let mut all: Vec<_> = runs.iter_mut().map(|run| of(&mut run.0[at]).quantile(share)).collect();
        all.sort_unstable();
        all[all.len() / 2]
    };
    println!("{:<32}{:>10}{:>10}{:>12}{:>16}", "", "p50", "p99", "difference", "transaction p50");
    let bare = median(0, 0.5, |times| &mut times.0, &mut runs);
    for (at, (_, name)) in KINDS.iter().enumerate() {
        let p50 = median(at, 0.5, |times| &mut times.0, &mut runs);
        let p99 = median(at, 0.99, |times| &mut times.0, &mut runs);
        let whole = median(at, 0.5, |times| &mut times.1, &mut runs);
        let more = ms(p50) - ms(bare);
        println!("{name:<32}{:>10.3}{:>10.3}{more:>+12.3}{:>16.3}", ms(p50), ms(p99), ms(whole));
    }
    let [prepared, insert, claim] = [0, 1, 2].map(|at| ms(median(at, 0.5, |times| &mut times.0, &mut runs)));
    let whole = [0, 2].map(|at| ms(median(at, 0.5, |times| &mut times.1, &mut runs)));
    println!(
        "\nclaim / insert: {:.2} prepared, {:.2} parsed each time; of the transactions: {:.2}\n",
        claim / prepared,
        claim / insert,
        whole[1] / whole[0]
    );
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

async fn measure(sql: &mut Sql, insert: &Statement, run: usize) -> Result<Run> {
    let inbox = Inbox::new("worker");
    let mut timings = Run::default();
    for round in 0..ROUNDS {
        for (at, (kind, _)) in KINDS.iter().enumerate() {
            let started = Instant::now();
            let transaction = sql.transaction().await?;
            let sent = Instant::now();
            statement(&transaction, insert, &inbox, *kind, run * ROUNDS + round).await?;
            timings.0[at].0.push(sent.elapsed());
            transaction.commit().await?;
            timings.0[at].1.push(started.elapsed());
        }
    }
    Ok(timings)
}

async fn statement(
    transaction: &Transaction<'_>,
    insert: &Statement,
    inbox: &Inbox,
    kind: Kind,
    number: usize,
) -> Result<()> {
    let id = match kind {
        Kind::Duplicate => format!("{:?} {number}", Kind::Claim),
        _ => format!("{kind:?} {number}"),
    };
    let message = Message::new(&id).content(BODY);
    let (consumer, hash) = (inbox.consumer(), content_sha256(BODY));
    let (verdict, expected) = match kind {
        Kind::Prepared => {
            let inserted = transaction.execute(insert, &[&consumer, &id, &hash.as_slice()]).await?;
            ensure!(inserted == 1, "insert {id}");
            return Ok(());
        }
        Kind::Insert => {
            let inserted = transaction
                .execute_typed(
                    INSERT,
                    &[(&consumer, Type::TEXT), (&id, Type::TEXT), (&hash.as_slice(), Type::BYTEA)],
                )
                .await?;
            ensure!(inserted == 1, "insert {id}");
            return Ok(());
        }
        Kind::Claim => (inbox.claim(transaction, message).await?, Verdict::Process),
        Kind::Numbered => {
            let seq = i64::try_from(number)? + 1;
            (inbox.claim(transaction, message.sequence("order/1", seq)).await?, Verdict::Process)
        }
        Kind::Duplicate => (inbox.claim(transaction, message).await?, Verdict::Duplicate),
    };
    ensure!(verdict == expected, "claim {id}: {verdict:?}");
    Ok(())
}
