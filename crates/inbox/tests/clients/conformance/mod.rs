//! The behaviour that every consumer loop must have. Each scenario is written once and takes the loop to test.

mod crashes;
mod failures;
mod handlers;
mod orms;
mod outages;
mod sessions;
mod verdicts;
mod workers;

/// Declares the tests `conformance::LOOP::SCENARIO`. The other tests run all loops side by side.
macro_rules! suite {
    ($($group:ident::$scenario:ident,)*) => {
        suite!(python, Python, $($group::$scenario)*);
        suite!(asyncio, Asyncio, $($group::$scenario)*);
        suite!(typescript, TypeScript, $($group::$scenario)*);
        suite!(go, Go, $($group::$scenario)*);
        suite!(java, Java, $($group::$scenario)*);
        suite!(rust, Rust, $($group::$scenario)*);
    };
    ($module:ident, $subject:ident, $($group:ident::$scenario:ident)*) => {
        mod $module {
            $(#[tokio::test]
            async fn $scenario() -> anyhow::Result<()> {
                super::$group::$scenario(crate::loops::Loop::$subject).await
            })*
        }
    };
}

suite! {
    verdicts::a_duplicate_is_handled_once,
    verdicts::a_concurrent_copy_waits_for_the_first,
    verdicts::a_mismatch_is_parked,
    verdicts::a_sequence_gap_parks_the_early_message,
    verdicts::an_early_message_waits_for_its_predecessor,
    failures::failures_are_retried_with_backoff_and_then_parked,
    failures::a_misbehaving_handler_has_failed,
    failures::poison_is_parked_at_once,
    failures::unusual_properties_can_be_parked,
    crashes::a_kill_before_the_commit_loses_nothing,
    crashes::a_kill_after_the_commit_repeats_nothing,
    crashes::a_kill_before_parking_loses_nothing,
    crashes::order_survives_a_kill_and_a_shutdown,
    sessions::role_defaults_are_overridden,
    sessions::a_transaction_pooler_works_and_keeps_no_state,
}
