//! The faults that trigger alerts, and the runbook's fix for each.

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testenv::consumer::{Queue, QueueKind, Value};
use testenv::eventually;
use testenv::oracle::Slot;

use super::consumer::Watched;
use super::fixture::{Fixture, LIMIT};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    FullQueue,
    Spilling,
    BrokerStopped,
    BrokerBlocked,
    NoBinding,
    NoStandby,
    NoRelay,
    FrozenWalsender,
    SlowServer,
    Gap,
    StalledDeployment,
    LostSlot,
    Replay,
    HandlerFails,
    AbandonedMessages,
    PollingBacklog,
}

/// Five events for a queue that holds one message.
const EVENTS_FOR_A_FULL_QUEUE: &str = "
    insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, exchange, routing_key)
    select 'full', n::text, 'placed', '{}', '', 'full' from generate_series(1, 5) n";
/// Events that take half a second each at [`SLOW_BYTES_PER_SECOND`]. The relay has nothing in flight between two of them.
const LARGE_EVENTS: &str = "
    do $$ begin for n in 1..200 loop
        insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
        values ('large', n::text, 'placed', to_jsonb(repeat('x', 50000)));
        commit;
    end loop; end $$";
const SLOW_BYTES_PER_SECOND: u32 = 100_000;
/// Events that make the consumer's handler fail, and a failure that a loop of the application's own has recorded.
const BAD_EVENTS: &str = "
    insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
    select 'bad', n::text, 'bad', '{}' from generate_series(1, 100) n;
    select postrider.inbox_record_failure('own loop', 'E-1', 'no paper')";
/// A stopped and a failed message of a consumer that is not running, and that may defer only three.
const ABANDONED_MESSAGES: &str = "
    insert into postrider.inbox_limit (consumer, messages) values ('gone', 3);
    select postrider.inbox_defer('gone', reason, '', '{}', '1 day', reason) from unnest(array['poison', 'failed']) reason";
const REMINDER: &str =
    "select postrider.emit('order', 'late', 'reminder', '{}', due_at => now() + interval '10 s')";
/// The slot may retain six WAL segments of 16 MB.
const KEEP: &str = "96MB";
const FILL_A_SEGMENT: &str = "select pg_logical_emit_message(false, 'fill', 'x'); select pg_switch_wal()";

impl Fault {
    pub(super) const ALL: [Fault; 16] = [
        Fault::FullQueue,
        Fault::Spilling,
        Fault::BrokerStopped,
        Fault::BrokerBlocked,
        Fault::NoBinding,
        Fault::NoStandby,
        Fault::NoRelay,
        Fault::FrozenWalsender,
        Fault::SlowServer,
        Fault::Gap,
        Fault::StalledDeployment,
        Fault::LostSlot,
        Fault::Replay,
        Fault::HandlerFails,
        Fault::AbandonedMessages,
        // Last, because the relays keep polling afterwards.
        Fault::PollingBacklog,
    ];

    pub(super) fn description(self) -> &'static str {
        match self {
            Fault::FullQueue => "a full queue rejects events while the WAL grows",
            Fault::Spilling => "the only queue is full, with spilling and a due event",
            Fault::BrokerStopped => "the broker is stopped",
            Fault::BrokerBlocked => "the broker has a memory alarm",
            Fault::NoBinding => "no queue is bound any more",
            Fault::NoStandby => "the standby relay is killed",
            Fault::NoRelay => "both relays are killed",
            Fault::FrozenWalsender => "the walsender is frozen",
            Fault::SlowServer => "the server sends two events a second",
            Fault::Gap => "the outbox leaves the publication and rejoins it, with recover.auto off",
            Fault::StalledDeployment => "init adds a table with other settings, and no relay follows",
            Fault::LostSlot => "the slot is dropped",
            Fault::Replay => "all events are replayed twice",
            Fault::HandlerFails => "a consumer's handler always fails for some events",
            Fault::AbandonedMessages => "a consumer defers messages and then ends",
            Fault::PollingBacklog => "the relays poll while the broker has a memory alarm",
        }
    }

    /// The alerts that must fire. Additional alerts are allowed.
    pub(super) fn raises(self) -> &'static [&'static str] {
        match self {
            Fault::FullQueue => &[
                "PostriderEventsLate",
                "PostriderSlotRetainsWal",
                "PostriderSlotNearlyLost",
                "PostriderSlotNotReserved",
            ],
            Fault::Spilling => &[
                "PostriderNothingDelivered",
                "PostriderSpilledEventsLate",
                "PostriderSpillNearlyFull",
                "PostriderScheduledEventsLate",
            ],
            Fault::BrokerStopped => &["PostriderNotProgressing", "PostriderCanarySilent"],
            Fault::BrokerBlocked => &["PostriderBlocked"],
            Fault::NoBinding => &["PostriderQuarantineGrows", "PostriderHeld"],
            Fault::NoStandby => &["PostriderStandbyMissing"],
            Fault::NoRelay => &["PostriderAbsent"],
            Fault::FrozenWalsender => &["PostriderStreamStalled"],
            Fault::SlowServer => &["PostriderRelayBehind"],
            Fault::Gap => &["PostriderGap"],
            Fault::StalledDeployment => &["PostriderTableNotRead"],
            Fault::LostSlot => &["PostriderRecovered"],
            Fault::Replay => &["PostriderInboxDuplicates"],
            Fault::HandlerFails => &["PostriderInboxRetries", "PostriderInboxFailed"],
            Fault::AbandonedMessages => {
                &["PostriderInboxStopped", "PostriderInboxNearlyFull", "PostriderInboxOverdue"]
            }
            Fault::PollingBacklog => &["PostriderPollingBehind"],
        }
    }

    pub(super) async fn inject(self, fixture: &mut Fixture) -> Result<()> {
        let env = &fixture.env;
        match self {
            Fault::FullQueue => {
                fixture.pair.postgres.configure(&[("max_slot_wal_keep_size", KEEP)])?;
                fixture.pair.postgres.reload()?;
                full_queue(fixture).await?;
                let sql = env.sql().await?;
                sql.batch_execute(EVENTS_FOR_A_FULL_QUEUE).await.context("write the events")?;
                eventually("the slot to exceed its WAL limit", LIMIT, async || {
                    sql.batch_execute(FILL_A_SEGMENT).await?;
                    let status =
                        "select wal_status = 'unreserved' from pg_replication_slots where slot_name = $1";
                    Ok(sql.query_one(status, &[&env.name()]).await?.get::<_, bool>(0).then_some(()))
                })
                .await
            }
            Fault::Spilling => {
                let full = r#"{"max-length": 1, "overflow": "reject-publish"}"#;
                let pattern = format!("^{}$", env.queue.name());
                fixture
                    .pair
                    .rabbitmq
                    .ctl()
                    .run(&["set_policy", "--apply-to", "queues", "full", &pattern, full])
                    .await?;
                env.sql().await?.batch_execute(REMINDER).await?;
                restart_with_limits(fixture, "400", "800000").await
            }
            Fault::BrokerStopped => {
                fixture.pair.rabbitmq.remember_queues().await?;
                fixture.pair.rabbitmq.stop().await.map(drop)
            }
            Fault::BrokerBlocked => fixture.pair.rabbitmq.block().await,
            Fault::NoBinding => env.queue.unbind(env.name(), "#").await,
            Fault::NoStandby => fixture.relays.pop().context("find the standby")?.1.kill().await,
            Fault::NoRelay => fixture.kill_relays().await,
            Fault::FrozenWalsender => signal_walsender(fixture, Signal::SIGSTOP).await,
            Fault::SlowServer => {
                fixture.link.rate(Some(SLOW_BYTES_PER_SECOND));
                Ok(env.sql().await?.batch_execute(LARGE_EVENTS).await?)
            }
            Fault::Gap => {
                fixture.env.program = env.program.clone().set("recover.auto", "false");
                fixture.kill_relays().await?;
                fixture.start().await?;
                let env = &fixture.env;
                let alter = format!("alter publication {}", env.name());
                let rejoin =
                    format!("{alter} drop table postrider.outbox; {alter} add table postrider.outbox");
                Ok(env.sql().await?.batch_execute(&rejoin).await?)
            }
            Fault::StalledDeployment => {
                let migration = format!(
                    "create table tenant (like postrider.outbox including all); alter table tenant drop due_at;
                     alter publication {} add table tenant",
                    env.name()
                );
                env.sql().await?.batch_execute(&migration).await?;
                let next = env.admin.clone().set("outbox.table", "postrider.outbox,tenant");
                next.set("message.format", "envelope").expect(&["init"]).await.map(drop)
            }
            Fault::LostSlot => with_relays_stopped(fixture, &["slot", "drop", "--yes"]).await,
            Fault::Replay => {
                let sql = env.sql().await?;
                let since = sql.query_one("select now()::text", &[]).await?.get::<_, String>(0);
                let watched =
                    Watched::start(&fixture.root, &fixture.example, env, &fixture.prometheus).await?;
                fixture.consumer = Some(watched);
                for _ in 0..2 {
                    fixture.env.admin.expect(&["replay", "--since", &since]).await?;
                }
                Ok(())
            }
            Fault::HandlerFails => Ok(env.sql().await?.batch_execute(BAD_EVENTS).await?),
            Fault::AbandonedMessages => Ok(env.sql().await?.batch_execute(ABANDONED_MESSAGES).await?),
            Fault::PollingBacklog => {
                // The canary needs the WAL.
                fixture.env.program = fixture.env.program.clone().set("canary.every_s", "0");
                fixture.kill_relays().await?;
                fixture.start().await?;
                fixture.env.admin.expect(&["init", "--source", "polling"]).await?;
                fixture.pair.rabbitmq.block().await
            }
        }
    }

    pub(super) async fn fix(self, fixture: &mut Fixture) -> Result<()> {
        let env = &fixture.env;
        match self {
            Fault::FullQueue => {
                fixture.pair.postgres.configure(&[("max_slot_wal_keep_size", "-1")])?;
                fixture.pair.postgres.reload()?;
                let full = full_queue(fixture).await?;
                let relay = fixture.active_relay()?;
                eventually("the last event to be taken", LIMIT, async || {
                    full.purge().await?;
                    let oldest = relay.metric("postrider_oldest_unconfirmed_seconds").await?;
                    Ok((oldest < 5.0).then_some(()))
                })
                .await
            }
            Fault::Spilling => {
                fixture.pair.rabbitmq.ctl().run(&["clear_policy", "full"]).await?;
                restart_with_limits(fixture, "16384", "0").await
            }
            Fault::BrokerStopped => fixture.pair.rabbitmq.start_again().await,
            Fault::BrokerBlocked | Fault::PollingBacklog => fixture.pair.rabbitmq.unblock().await,
            Fault::NoBinding => {
                env.queue.bind(env.name(), "#").await?;
                let relay = fixture.active_relay()?;
                relay.wait_ready(LIMIT).await?;
                eventually("the automatic retry to empty the quarantine", LIMIT, async || {
                    Ok((relay.metric("postrider_quarantine_events").await? < 1.0).then_some(()))
                })
                .await
            }
            Fault::NoStandby | Fault::NoRelay => fixture.start().await,
            Fault::FrozenWalsender => signal_walsender(fixture, Signal::SIGCONT).await,
            Fault::SlowServer => {
                fixture.link.rate(None);
                Ok(())
            }
            Fault::Gap => {
                fixture.env.program = env.program.clone().unset("recover.auto");
                with_relays_stopped(fixture, &["recover"]).await
            }
            Fault::StalledDeployment => env.admin.expect(&["init"]).await.map(drop),
            Fault::LostSlot | Fault::Replay => Ok(()),
            Fault::AbandonedMessages => env
                .admin
                .expect(&["inbox", "discard", "--consumer", "gone", "--all", "--yes"])
                .await
                .map(drop),
            Fault::HandlerFails => {
                let deferred =
                    "select count(*) = 100 from postrider.inbox_deferred where consumer = 'report'";
                let sql = env.sql().await?;
                eventually("the events to be deferred", LIMIT, async || {
                    Ok(sql.query_one(deferred, &[]).await?.get::<_, bool>(0).then_some(()))
                })
                .await?;
                let discard = "select postrider.inbox_discard(number) from postrider.inbox_deferred where consumer = 'report'";
                sql.batch_execute(discard).await?;
                env.admin
                    .expect(&["inbox", "discard", "--consumer", "own loop", "--id", "E-1", "--yes"])
                    .await
                    .map(drop)
            }
        }
    }
}

async fn restart_with_limits(fixture: &mut Fixture, events: &str, spill_bytes: &str) -> Result<()> {
    fixture.env.program = fixture
        .env
        .program
        .clone()
        .set("limits.in_flight_events", events)
        .set("limits.spill_bytes", spill_bytes);
    fixture.kill_relays().await?;
    fixture.start().await
}

async fn signal_walsender(fixture: &Fixture, signal: Signal) -> Result<()> {
    let pid = fixture.env.slot().await?.active_pid.context("find the walsender")?;
    Ok(kill(Pid::from_raw(pid), signal)?)
}

/// Runs a command that needs the slot to be inactive, then starts the relays again.
async fn with_relays_stopped(fixture: &mut Fixture, command: &[&str]) -> Result<()> {
    fixture.kill_relays().await?;
    Slot::wait_free(&*fixture.env.sql().await?, fixture.env.name(), LIMIT).await?;
    fixture.env.admin.expect(command).await?;
    fixture.start().await
}

/// Declares a queue that holds one message and rejects further ones.
async fn full_queue(fixture: &Fixture) -> Result<Queue> {
    let arguments =
        [("x-max-length", Value::Long(1)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    Queue::declare(&fixture.env.scope.amqp_url(), "full", QueueKind::Classic, &arguments).await
}
