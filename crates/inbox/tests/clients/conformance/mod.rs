//! The behaviour that every consumer loop must have. Each scenario is written once and takes the loop to test.

mod acknowledgements;
mod batches;
mod catching_up;
mod crashes;
mod deep_header;
mod defaults;
mod deferred;
mod handlers;
mod handover;
mod healthy;
pub(crate) mod orms;
mod outages;
mod partitions;
mod poolers;
mod private_ca;
mod released;
mod replicas;
mod round_trips;
mod sessions;
mod standby;
mod status;
mod synchronous_commit;
mod time_limit;
mod tls;
mod verdicts;
mod workers;

use std::panic::AssertUnwindSafe;

use anyhow::{Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use crate::loops::{Loop, Subject};

/// Declares the tests `conformance::LOOP::SCENARIO`.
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
                let subject = super::Subject::new(super::Loop::$subject, stringify!($scenario))?;
                eprintln!("{subject:?}");
                super::$group::$scenario(subject).await
            })*
        }
    };
}

suite! {
    verdicts::copies_and_early_messages_are_handled_once,
    verdicts::messages_that_cannot_be_handled_are_stored,
    crashes::kills_before_and_after_the_commit_leave_one_effect,
    crashes::order_survives_a_kill_and_a_shutdown,
    sessions::role_defaults_are_overridden,
    sessions::a_transaction_pooler_works_and_keeps_no_state,
}

/// Declares the tests `conformance::all::SCENARIO::two_loops` and `other_loops`, for scenarios that mostly wait. CI runs the
/// first, and the weekly tier runs the second.
macro_rules! side_by_side {
    ($($group:ident::$scenario:ident,)*) => {
        mod all {
            $(mod $scenario {
                use crate::conformance::{in_ci, run_chosen, $group};

                const NAME: &str = stringify!($scenario);

                #[tokio::test]
                async fn two_loops() -> anyhow::Result<()> {
                    run_chosen(NAME, |kind| in_ci(NAME, kind), $group::$scenario).await
                }

                #[tokio::test]
                async fn other_loops() -> anyhow::Result<()> {
                    run_chosen(NAME, |kind| !in_ci(NAME, kind), $group::$scenario).await
                }
            })*
        }
    };
}

side_by_side! {
    defaults::with_one_worker_a_retry_runs_beside_no_other_call,
    defaults::one_worker_is_serial_at_repeatable_read,
    defaults::failing_retries_leave_half_of_the_time_to_deliveries,
    defaults::messages_near_the_delivery_limit_keep_their_order_without_an_aggregate,
    defaults::a_message_without_an_aggregate_keeps_its_place_for_some_attempts,
    defaults::messages_near_the_delivery_limit_are_stored_before_an_attempt,
    defaults::many_crashes_make_the_broker_drop_no_message,
    defaults::the_default_prefetch_depends_on_no_option,
    defaults::one_name_on_two_queues_loses_no_effect,
    deferred::deferred_messages_keep_their_order_through_an_outage,
    deferred::deferred_messages_keep_their_order_through_a_pooler,
    deferred::deferred_messages_stop_for_an_operator,
    deferred::deferred_messages_look_like_the_first_delivery_and_then_cost_no_round_trip,
    deferred::deferred_messages_are_limited,
    deferred::deferred_messages_survive_crashes_and_frozen_processes,
    deferred::a_failure_in_a_batch_keeps_its_predecessors_first,
    deferred::stranded_messages_are_reported_at_the_start,
    acknowledgements::acknowledgements_are_grouped_but_never_early_or_held,
    partitions::a_wrong_number_of_partitions_is_refused,
    partitions::deferred_messages_survive_changes_of_the_partitions,
    replicas::replicas_share_the_partitions_and_keep_the_order,
    status::the_status_says_why_a_loop_is_not_consuming,
    status::an_old_inbox_is_refused_until_it_is_upgraded,
    outages::a_database_outage_or_a_missing_inbox_costs_no_delivery,
    outages::a_long_database_outage_costs_one_delivery,
    outages::a_deleted_queue_is_consumed_again_and_a_silent_broker_does_not_block_shutdown,
    outages::heartbeats_continue_during_a_long_handler_and_detect_a_silent_broker,
    sessions::a_frozen_database_is_an_outage,
    handover::a_hung_call_delays_only_its_aggregate_in_other_replicas,
    handover::a_replica_without_its_database_gives_up_its_partitions,
    handover::an_outage_of_competing_replicas_loses_no_message,
    handover::a_loop_subscribes_again_beside_a_running_call,
    standby::a_standby_that_recovers_first_takes_over,
    standby::an_idle_standby_without_its_database_leaves,
    standby::a_long_outage_blocks_no_standby,
    standby::an_auto_delete_queue_survives_an_outage_of_its_only_consumer,
    healthy::slow_phases_run_once,
    healthy::a_busy_process_runs_each_handler_once,
    time_limit::a_hung_handler_fails_at_its_time_limit,
    time_limit::many_stuck_calls_make_a_loop_unready,
    time_limit::a_frozen_process_gives_up_its_message,
    time_limit::a_silent_connection_is_replaced_during_a_commit,
    time_limit::a_silent_database_is_noticed_during_a_retry,
    handlers::a_message_that_crashes_the_process_is_stopped_and_no_other,
    handlers::a_shutdown_during_a_handler_costs_no_attempt,
    handlers::the_consumer_timeout_does_not_reorder_an_aggregate,
    handlers::a_classic_queue_works_with_a_prefetch,
    handlers::a_second_broker_url_works,
    handlers::an_error_leaves_no_row_data_in_the_log_or_the_inbox,
    round_trips::a_message_needs_two_round_trips_besides_its_handler,
    round_trips::a_batch_needs_one_more_claim,
    batches::batches_survive_a_failure_at_each_place,
    batches::batches_handle_copies_once,
    batches::batches_keep_the_events_of_an_aggregate_in_order,
    workers::faults_have_the_same_results_in_every_mode,
    workers::faults_have_the_same_results_in_every_mode_through_a_pooler,
    workers::real_conflicts_cost_no_attempt,
    workers::workers_and_batches_share_one_backoff_in_an_outage,
    workers::a_shutdown_does_not_wait_for_the_rest_of_a_batch,
    workers::a_rollback_to_the_savepoint_of_another_handler_loses_no_message,
    workers::a_failure_behind_another_handler_costs_no_attempt,
    workers::aggregates_run_concurrently_and_batches_share_a_transaction,
}

/// Declares the tests `conformance::complement::SCENARIO`, which run each loop in the complement of its usual mode.
macro_rules! complement {
    ($($group:ident::$scenario:ident,)*) => {
        mod complement {
            $(#[tokio::test]
            async fn $scenario() -> anyhow::Result<()> {
                super::side_by_side(stringify!($scenario), async |usual| {
                    let subject = super::Subject { mode: usual.mode.complement(), ..usual };
                    eprintln!("{subject:?}");
                    super::$group::$scenario(subject).await
                })
                .await
            })*
        }
    };
}

// These scenarios work in any mode.
complement! {
    verdicts::copies_and_early_messages_are_handled_once,
    crashes::kills_before_and_after_the_commit_leave_one_effect,
    crashes::order_survives_a_kill_and_a_shutdown,
    sessions::role_defaults_are_overridden,
    sessions::a_transaction_pooler_works_and_keeps_no_state,
    status::the_status_says_why_a_loop_is_not_consuming,
    outages::a_database_outage_or_a_missing_inbox_costs_no_delivery,
    outages::a_long_database_outage_costs_one_delivery,
    outages::heartbeats_continue_during_a_long_handler_and_detect_a_silent_broker,
    handover::a_replica_without_its_database_gives_up_its_partitions,
    healthy::slow_phases_run_once,
    healthy::a_busy_process_runs_each_handler_once,
    handlers::a_shutdown_during_a_handler_costs_no_attempt,
    handlers::the_consumer_timeout_does_not_reorder_an_aggregate,
    time_limit::a_hung_handler_fails_at_its_time_limit,
    time_limit::a_frozen_process_gives_up_its_message,
}

/// Whether CI runs a scenario with this loop. Each scenario has two loops, and each loop has about a third of the scenarios.
fn in_ci(scenario: &str, kind: Loop) -> bool {
    scenario.len() % 3 == kind as usize % 3
}

/// Runs a scenario for every loop at once.
async fn side_by_side(scenario: &str, run: impl AsyncFn(Subject) -> Result<()>) -> Result<()> {
    run_chosen(scenario, |_| true, run).await
}

/// Runs a scenario for the chosen loops at once.
async fn run_chosen(
    scenario: &str,
    is_chosen: impl Fn(Loop) -> bool,
    run: impl AsyncFn(Subject) -> Result<()>,
) -> Result<()> {
    let loops = Loop::selected()?.into_iter().filter(|kind| is_chosen(*kind));
    run_all(loops.map(|kind| Subject::new(kind, scenario)).collect::<Result<_>>()?, run).await
}

/// Runs a scenario for these subjects at once, and names all that fail.
async fn run_all(subjects: Vec<Subject>, run: impl AsyncFn(Subject) -> Result<()>) -> Result<()> {
    let results =
        subjects.into_iter().map(async |subject| match AssertUnwindSafe(run(subject)).catch_unwind().await {
            Ok(result) => result.err().map(|error| format!("{subject:?}: {error:#}")),
            Err(_) => Some(format!("{subject:?}: an assertion failed")),
        });
    let failures: Vec<_> = join_all(results).await.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
