//! Runs the table of decisions that all libraries share. It needs no server.

use std::sync::{Arc, mpsc};

use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_postgres::Transaction;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::layer::{Identity, SubscriberExt as _};

use super::handling::job::{Job, Taken};
use super::handling::result::StepResult;
use super::handling::step::Action;
use super::{Consumer, Event, Handle, HandleError, NotReady, Outcome, Settings, Urls};
use crate::inbox::Inbox;

struct Unused;

impl Handle for Unused {
    async fn handle(&self, _: &Event, _: &Transaction<'_>) -> Result<(), HandleError> {
        unreachable!("the table makes no attempts")
    }
}

#[test]
fn every_case_has_its_step_and_its_report() {
    let cases: Vec<Value> =
        serde_json::from_str(include_str!("../../tests/decisions.json")).expect("valid JSON");
    for case in cases.iter().filter(|case| case["rust"] != false) {
        for mode in case["modes"].as_array().expect("a list of modes") {
            assert_eq!(observe(case, mode), case["expect"], "{} ({mode})", case["name"]);
        }
    }
}

fn observe(case: &Value, mode: &Value) -> Value {
    let ((report, outcomes), (log, levels)) = (mpsc::channel(), mpsc::channel());
    let record = dynamic_filter_fn(move |metadata, _| log.send(metadata.level().as_str()).is_ok());
    let _subscriber = tracing::subscriber::set_default(
        tracing_subscriber::registry().with(Identity::new().with_filter(record)),
    );
    let recorder = PrometheusBuilder::new().build_recorder();
    let settings = Settings { attempts: 12, ..Settings::new("q") };
    let urls = Urls { broker: String::new(), database: String::new() };
    let consumer =
        metrics::with_local_recorder(&recorder, || Consumer::new(settings, Inbox::new("c"), urls, Unused))
            .on_outcome(move |_, outcome, _| report.send(outcome.as_str()).expect("the test is running"));
    let Consumer(shared, _) = consumer;
    let event = Event::new("", "", false, lapin::BasicProperties::default(), Vec::new());
    let taken = Taken { attempt: case["retry"].as_i64().unwrap_or(1), ..Taken::default() };
    let mut job = Job::new(Arc::new(event), (mode == "retry").then_some(taken), Instant::now());
    job.history.in_place = case["in_place"] == true;
    for _ in 0..case["times"].as_u64().unwrap_or(1) {
        for kind in case["history"].as_array().expect("a list of results") {
            shared.decide(&mut job, &result(kind, case));
        }
    }
    outcomes.try_iter().chain(levels.try_iter()).for_each(drop);
    let before = recorder.handle().render();

    shared.decide(&mut job, &result(&case["result"], case));
    shared.health.set_subscription(None);
    shared.health.set_deliveries(job.step.problem.as_ref());
    let (after, status) = (recorder.handle().render(), shared.health.status());
    assert!(
        after.contains(&format!(r#"connected{{consumer="c",queue="q"}} {}"#, u8::from(status.is_ready())))
    );
    let changed = after.lines().filter(|line| !before.lines().any(|old| old == *line));
    let mut counted: Vec<_> = changed
        .filter_map(|line| Some(line.strip_prefix("postrider_inbox_")?.split_once("_total")?.0))
        .collect();
    counted.sort_unstable();
    let (step, reason) = match &job.step.action {
        Action::Acknowledge => ("acknowledge", None),
        Action::Wait => ("wait", None),
        Action::Store(failure) => ("store", failure.as_ref().map(|failure| failure.cause.reason())),
    };
    let mut observed = json!({
        "step": step,
        "reason": reason,
        "pause_ms": job.step.pause.base.as_millis(),
        "alone": job.history.alone && job.needs_attempt(),
        "status": status.reason().map(NotReady::as_str),
        "outcome": outcomes.try_iter().collect::<String>(),
        "log": levels.try_iter().collect::<String>().to_lowercase().replace("warn", "warning"),
        "metrics": counted,
    });
    let absent = [json!(null), json!(0), json!(false), json!(""), json!([])];
    observed.as_object_mut().expect("an object").retain(|_, value| !absent.contains(value));
    observed
}

fn result(kind: &Value, case: &Value) -> StepResult {
    let (error, is_unique_violation) = ("out of stock".to_owned(), case["sqlstate"] == "23505");
    match kind.as_str().expect("the name of a result") {
        "process" => StepResult::Settled(Outcome::Process),
        "duplicate" => StepResult::Settled(Outcome::Duplicate),
        "stale" => StepResult::Settled(Outcome::Stale),
        "early" => StepResult::Early,
        "mismatch" => StepResult::Mismatch,
        "invalid" => StepResult::Invalid(error),
        "bad_property" => StepResult::BadProperty(error),
        "behind" => StepResult::Behind,
        "worn" => StepResult::Worn,
        "suspect" => StepResult::Suspect,
        "crashed" => StepResult::Crashed(error),
        "failed" => StepResult::Failed { error, is_unique_violation },
        "poison" => StepResult::Poison { error, is_unique_violation },
        "conflict" => StepResult::Conflict(error),
        "lost" => StepResult::Lost(error),
        "timed_out" => StepResult::TimedOut(error),
        "interrupted" => StepResult::Interrupted,
        "handled" => StepResult::Handled,
        "retrying" => StepResult::Retrying,
        "blocked" => StepResult::Blocked,
        "stopped" => StepResult::Stopped,
        "full" => StepResult::Full,
        "hold" => StepResult::Hold,
        "locked" => StepResult::Locked(error),
        "contended" => StepResult::Contended,
        "crowded" => StepResult::Crowded(error),
        "outage" => StepResult::Outage(error),
        other => panic!("unknown result {other}"),
    }
}
