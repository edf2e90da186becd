//! The outcomes that become spans.

use postrider_relay::{OutcomeKind, Reason};

use super::env::{RETURNED, SECOND, TestEnv, confirm};
use crate::table::decisions::Action;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-";

fn traced(headers: &str) -> TestEnv {
    let mut env = TestEnv::new(|settings| (settings.tracing, settings.attempts) = (true, 1));
    env.wal.values = vec![("headers", format!(r#"{{"tenant": "a", {headers}}}"#))];
    env.commit(1, 1);
    env
}

#[test]
fn only_a_sampled_event_is_traced_and_a_long_trace_state_is_left_out() {
    for (flags, state_bytes, expected) in
        [("01", 512, Some(Some(512))), ("03", 513, Some(None)), ("00", 1, None), ("02", 1, None)]
    {
        let state = "a".repeat(state_bytes);
        let mut env = traced(&format!(r#""ce_traceparent": "{PARENT}{flags}", "tracestate": "{state}""#));
        env.answer_all(confirm);
        let span = env.relay.take_traced().pop();
        assert!(span.iter().all(|span| *span.traceparent == format!("{PARENT}{flags}")));
        assert_eq!(span.map(|span| span.tracestate.map(|state| state.len())), expected, "{flags}");
    }
}

#[test]
fn a_quarantined_event_has_a_span_for_its_failure_and_one_for_its_retry() {
    let mut env = traced(&format!(r#""ce_traceparent": "{PARENT}01""#));
    env.answer_all(|_| RETURNED);
    env.decide_all(Action::Retry);
    env.run_for(SECOND, confirm);
    let spans: Vec<_> =
        env.relay.take_traced().into_iter().map(|span| (span.outcome, span.read_from)).collect();
    assert_eq!(
        spans,
        [(OutcomeKind::Quarantined(Reason::Unrouted), "outbox"), (OutcomeKind::Delivered, "quarantine")]
    );
    assert!(env.relay.take_traced().is_empty());
}
