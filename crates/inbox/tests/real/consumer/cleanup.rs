//! A fault of the cleanup after a handler never replaces that handler's error.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use postrider_inbox::consumer::{Event, Handle, HandleError};
use serde_json::Value;
use tokio::time::timeout;
use tokio_postgres::Transaction;
use tracing::Subscriber;
use tracing::span::Id;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

use super::fixture::{TestEnv, message};

/// Makes a step of the cleanup panic once after each call of the handler.
#[derive(Clone, Default)]
struct Fault {
    armed: Arc<Mutex<Option<String>>>,
    has_broken_log: Arc<AtomicBool>,
    calls: Arc<AtomicU64>,
    has_logged_rollback: Arc<AtomicBool>,
}

impl Fault {
    fn reach(&self, step: &str) {
        let armed = self.armed.lock().expect("the mutex is not poisoned").take_if(|armed| armed == step);
        assert!(armed.is_none(), "the cleanup is broken");
    }
}

/// The type of a message names the fault, and its id ends with the kind of error.
impl Handle for Fault {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        self.calls.fetch_add(1, Relaxed);
        match event.event_type.as_str() {
            "examination" => {
                drop(transaction.batch_execute("select pg_terminate_backend(pg_backend_pid())").await);
            }
            // The rollback has to wait for this statement.
            "rollback" => {
                drop(
                    timeout(Duration::from_millis(1), transaction.batch_execute("select pg_sleep(600)"))
                        .await,
                );
            }
            step => *self.armed.lock().expect("the mutex is not poisoned") = Some(step.to_owned()),
        }
        self.has_broken_log.store(event.event_type == "span", Relaxed);
        let is_poison = event.message_id.ends_with("poison");
        Err(if is_poison { HandleError::poison("a bad row") } else { HandleError::transient("a bad row") })
    }
}

impl<S: Subscriber> Layer<S> for Fault {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if format!("{event:?}").contains("the rollback did not finish within 2s") {
            self.has_logged_rollback.store(true, Relaxed);
        }
        let is_in_span = event.parent().is_some();
        assert!(!(is_in_span && self.has_broken_log.swap(false, Relaxed)), "the log is broken");
    }

    fn on_close(&self, _: Id, _: Context<'_, S>) {
        self.reach("span");
    }
}

impl HistogramFn for Fault {
    fn record(&self, _: f64) {
        self.reach("metrics");
    }
}

impl Recorder for Fault {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(Arc::new(self.clone()))
    }
}

#[tokio::test]
async fn faults_of_the_cleanup_keep_the_handlers_error() -> Result<()> {
    let fault = Fault::default();
    // With only one subscriber, tracing would let another test's thread disable the call sites that it reaches first.
    let _other = tracing::Dispatch::new(tracing_subscriber::registry());
    // The consumer's tasks run on this thread.
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(fault.clone()));
    let _recorder = metrics::set_default_local_recorder(&fault);

    let mut env = TestEnv::new("loop cleanup").await?;
    env.settings.handle_limit = Duration::from_secs(2);
    let running = env.run_without_retries(fault.clone());
    let table: Value = serde_json::from_str(include_str!("../../cleanup.json"))?;
    for case in table["cases"].as_array().context("read the cases")? {
        let text = |field: &str| case[field].as_str().with_context(|| format!("read {field} of {case}"));
        let id = format!("{}-{}", text("fault")?, text("error")?);
        env.publish(vec![message(&id, text("fault")?)]).await?;
        assert_eq!(env.stopped(&id).await?, format!("{}: a bad row", text("reason")?), "{case}");
        assert_eq!(case["calls"], fault.calls.swap(0, Relaxed), "{case}");
        assert_eq!(*fault.armed.lock().expect("the mutex is not poisoned"), None, "{case}");
        assert!(!fault.has_broken_log.load(Relaxed), "{case}");
        assert_eq!(fault.has_logged_rollback.swap(false, Relaxed), text("fault")? == "rollback", "{case}");
    }
    running.stop().await.map(drop)
}
