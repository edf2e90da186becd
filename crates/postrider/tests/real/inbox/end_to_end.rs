//! Sales travel from one database through the relay, the broker and the inbox into a second database. Each
//! must be booked once, even when processes are killed.

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::consumer::{Consumer, ConsumerMetrics, Event, Handle, HandleError, Settings, Urls};
use postrider_inbox::{INBOX_SQL, Inbox};
use testenv::consumer::Queue;
use testenv::{Link, Pair, PostgresOptions, Protocol, RabbitMqOptions, Scope, Sql, TestEnv, eventually};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_postgres::Transaction;

use crate::support::BINARY;

use testenv::LIMIT;
const SALES: i64 = 1500;

/// Records a sale in the consumer's database.
struct Book;

impl Handle for Book {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        let amount = std::str::from_utf8(&event.body).map_err(HandleError::poison)?;
        let amount: i64 = amount.parse().map_err(HandleError::poison)?;
        let book = "insert into booked (sale, amount) values ($1, $2)";
        transaction.execute(book, &[&event.message_id, &amount]).await?;
        Ok(())
    }
}

/// A consumer that reaches the broker through a proxy, so that the test can simulate its crash.
struct Booking {
    link: Link,
    stop: oneshot::Sender<()>,
    tasks: JoinSet<()>,
    metrics: std::sync::Arc<ConsumerMetrics>,
}

impl Booking {
    fn start(broker: &Scope, books: &Scope, queue: &Queue) -> Result<Self> {
        let link = Link::start(broker.addresses().rabbitmq_port, Protocol::Amqp)?;
        let urls = Urls { broker: link.through(&broker.amqp_url()), database: books.admin_url() };
        let consumer = Consumer::new(Settings::new(queue.name()), Inbox::new("book-keeper"), urls, Book);
        let (metrics, mut tasks) = (consumer.metrics(), JoinSet::new());
        let (stop, stopped) = oneshot::channel();
        tasks.spawn(consumer.run(async move { drop(stopped.await) }));
        Ok(Self { link, stop, tasks, metrics })
    }

    /// Simulates SIGKILL by resetting the connections without finishing open transactions.
    async fn kill(self) -> Result<()> {
        self.link.refuse().await?;
        self.link.cut().await?;
        Ok(())
    }
}

async fn sum(sql: &Sql, query: &str) -> Result<(i64, i64)> {
    let row = sql.query_one(query, &[]).await.with_context(|| format!("run {query}"))?;
    Ok((row.get(0), row.get(1)))
}

const BOOKED: &str = "select count(*), coalesce(sum(amount), 0)::bigint from booked";

fn last_lines(log: &str) -> String {
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(200)..].join("\n")
}

/// Runs the workload. It depends on timing and not on a seed, so the caller attaches server logs to a
/// failure.
async fn sell_and_book(pair: &mut Pair) -> Result<()> {
    let env = TestEnv::new(pair.scope("shop").await?, BINARY).await?;
    let books = pair.scope("books").await?;
    let ledger = books.connect().await?;
    ledger.batch_execute(INBOX_SQL).await.context("install the inbox")?;
    ledger.batch_execute("create table booked (sale text not null, amount bigint not null)").await?;
    let shop = env.sql().await?;
    shop.batch_execute("create table sold (amount bigint not null)").await?;

    let mut relay = env.program.run()?;
    let mut booking = Booking::start(&env.scope, &books, &env.queue)?;
    for sale in 1..=SALES {
        // Every ninth sale is rolled back and must never be booked.
        let end = if sale % 9 == 0 { "rollback" } else { "commit" };
        let sell = format!(
            "begin; insert into sold values ({sale});
             insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             values ('sale', {} , 'sold', '{sale}'); {end}",
            sale % 20
        );
        shop.batch_execute(&sell).await.context("sell")?;
        match sale {
            300 | 700 | 1100 => {
                relay.kill().await?;
                relay = env.program.run()?;
            }
            500 | 900 => {
                booking.kill().await?;
                booking = Booking::start(&env.scope, &books, &env.queue)?;
            }
            1300 => {
                pair.rabbitmq.remember_queues().await?;
                pair.rabbitmq.sigkill().await?;
            }
            1400 => pair.rabbitmq.start_again().await?,
            _ => {}
        }
    }
    let sold = sum(&shop, "select count(*), sum(amount)::bigint from sold").await?;
    let mut booked = (0, 0);
    let arrived = eventually("all to be booked", LIMIT, async || {
        booked = sum(&ledger, BOOKED).await?;
        Ok((booked.0 >= sold.0).then_some(()))
    });
    arrived.await.with_context(|| format!("{booked:?} of {sold:?}; the relay:\n{}", relay.log_text()))?;
    relay.terminate(LIMIT).await?;
    eventually("the queue to be empty", LIMIT, async || Ok((env.queue.depth().await? == 0).then_some(())))
        .await?;
    let _ = booking.stop.send(());
    booking.tasks.join_all().await;

    let booked = sum(&ledger, BOOKED).await?;
    ensure!(booked == sold, "{booked:?} of {sold:?}");
    let distinct = sum(&ledger, "select count(distinct sale), count(distinct amount) from booked").await?;
    ensure!(distinct == (sold.0, sold.0), "{distinct:?} of {sold:?}");
    let deferred = sum(&ledger, "select count(*), count(reason) from postrider.inbox_deferred").await?;
    let left = (env.queue.depth().await?, deferred);
    ensure!(left == (0, (0, 0)), "{left:?}: {:?}", booking.metrics.counts());
    Ok(())
}

mod faults {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn databases_agree_after_relay_consumer_and_broker_crashes() -> Result<()> {
        let postgres = PostgresOptions { fsync: false, ..PostgresOptions::default() };
        let mut pair = Pair::private(postgres, RabbitMqOptions::default()).await?;
        let agreed = sell_and_book(&mut pair).await;
        agreed.with_context(|| {
            let [postgres, rabbitmq] = [pair.postgres.log(), pair.rabbitmq.log()].map(|log| last_lines(&log));
            format!(
                "the log of Postgres ends:\n{postgres}\nthe log of RabbitMQ ends:\n{rabbitmq}\nand it failed"
            )
        })
    }
}
