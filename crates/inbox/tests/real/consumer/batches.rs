//! Batches, the outcome listener and the handler's span. The conformance suite tests failures in a batch.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Outcome, Urls};
use testenv::consumer::{Message, Value};
use tokio_postgres::Transaction;
use tracing::span::{Attributes, Id, Record};
use tracing::{Metadata, Span, Subscriber};

use super::fixture::{Running, TestEnv, TestHandler, message, sequenced};

const TRANSACTIONS: &str = "select count(distinct xmin::text) from handled";

fn consumer<H: Handle>(env: &TestEnv, handler: H) -> Consumer<Urls, H> {
    Consumer::new(env.settings.clone(), Inbox::new("worker"), env.urls.clone(), handler)
}

#[tokio::test]
async fn a_batch_starts_when_it_or_the_prefetch_is_full() -> Result<()> {
    for (size, prefetch) in [(5, 64), (100, 5)] {
        let mut env = TestEnv::new("loop batch size").await?;
        env.settings.prefetch = prefetch;
        env.publish((0..20).map(|id| message(&id.to_string(), "good")).collect()).await?;
        let running = Running::start(consumer(&env, TestHandler::default()).batches(size, Duration::MAX));
        running.wait("four batches", |counts| counts.handled == 20).await?;
        running.stop().await?;
        assert_eq!(env.number(TRANSACTIONS).await?, 4);
        assert_eq!(env.queue.left().await?, 0);
    }
    Ok(())
}

#[tokio::test]
async fn each_outcome_is_reported_once_even_if_the_listener_panics() -> Result<()> {
    let mut env = TestEnv::new("loop outcomes").await?;
    env.settings.check_sequence = true;
    let renamed = |id: &str, mut message: Message| {
        message.properties.message_id = Some(id.to_owned());
        message
    };
    env.publish(vec![
        sequenced("o", 1, "good"),
        sequenced("o", 1, "good"),
        renamed("late", sequenced("o", 1, "good")),
        renamed("o-1", sequenced("o", 2, "good")),
        sequenced("o", 2, "panic"),
        sequenced("o", 3, "poison"),
    ])
    .await?;
    let reported = Arc::new(Mutex::new(Vec::new()));
    let delay = Duration::from_millis(5);
    let list = Arc::clone(&reported);
    let handler = TestHandler { delay, ..TestHandler::default() };
    let consumer =
        consumer(&env, handler).batches(3, Duration::MAX).on_outcome(move |event, outcome, time| {
            list.lock().expect("lock").push((format!("{} {outcome}", event.message_id), time));
            assert_ne!(outcome, Outcome::Stale, "the listener's own bug");
        });
    let running = Running::start(consumer);
    running.wait("two stopped messages", |counts| counts.stopped == 2).await?;
    running.stop().await?;
    let (lines, times): (Vec<_>, Vec<_>) = reported.lock().expect("lock").drain(..).unzip();
    assert_eq!(
        lines.join(", "),
        "o-1 process, o-1 duplicate, late stale, o-1 stopped, o-2 retry, o-3 deferred, o-2 process, o-3 stopped"
    );
    assert!(times[6] >= delay, "{times:?}");
    Ok(())
}

/// A subscriber that only tracks whether the span `continued` is entered.
struct Entered(Arc<AtomicBool>);

impl Subscriber for Entered {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.name() == "continued"
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &tracing::Event<'_>) {}
    fn enter(&self, _: &Id) {
        self.0.store(true, Relaxed);
    }
    fn exit(&self, _: &Id) {
        self.0.store(false, Relaxed);
    }
}

struct Traced(Arc<AtomicBool>);

impl Handle for Traced {
    fn span(&self, event: &Event) -> Span {
        match event.traceparent() {
            Some("00-7-8-01") => tracing::info_span!("continued"),
            _ => Span::none(),
        }
    }

    async fn handle(&self, _: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        tokio::task::yield_now().await;
        let span = if self.0.load(Relaxed) { "continued" } else { "none" };
        transaction.execute("insert into handled (id) values ($1)", &[&span]).await?;
        Ok(())
    }
}

#[tokio::test]
async fn the_handler_runs_in_the_span_of_its_message() -> Result<()> {
    let entered = Arc::new(AtomicBool::new(false));
    let _subscriber = tracing::subscriber::set_default(Entered(Arc::clone(&entered)));
    let env = TestEnv::new("loop span").await?;
    let headers = vec![("traceparent".to_owned(), Value::Text("00-7-8-01".to_owned()))];
    env.publish(vec![Message { headers, ..message("E-1", "good") }]).await?;
    let _running = env.run(Traced(entered));
    env.wait_number("select count(*) from handled", 1).await?;
    assert_eq!(env.number("select count(*) from handled where id = 'continued'").await?, 1);
    Ok(())
}
