//! Runs the steps of a [`Rollout`], and checks after each that no event of the tenant is lost or misrouted.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::configure;
use super::database::{self, ADMIN, Clusters, OPERATOR, Outbox, RELAY};
use super::queues::{AUDIT, PROBE, Queues};
use crate::model::rollout::{Config, Rollout, State, Step};
use crate::model::step::{RelayName, Route, Setup};
use crate::oracle::Slot;
use crate::process::seed;
use crate::relay::{Program, Relay};
use crate::{LIMIT, Source, Sql, eventually};

const SLOT: &str = "first";
const TENANT: &str = "public.tenant";
const NOT_READ: &str = "does not read public.tenant";

/// An event of the tenant.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Event {
    id: String,
    xid: u64,
    has_row: bool,
    /// It must arrive or be in a gap, even after a recovery.
    is_owed: bool,
    /// It must arrive without a recovery.
    is_on_its_way: bool,
    /// It was written before anything could justify a gap.
    is_before_gaps: bool,
    has_arrived: bool,
}

/// The real system in which one rollout runs.
pub(in crate::model) struct RolloutDriver<'a> {
    clusters: &'a Clusters,
    rollout: &'a Rollout,
    program: Program,
    admin: Sql,
    queues: Queues,
    relay: Option<Relay>,
    events: Vec<Event>,
    has_lost_slot: bool,
    patience: Duration,
}

impl<'a> RolloutDriver<'a> {
    /// Creates the database and the queues, starts a relay without the tenant, and runs the tenant's migration.
    pub(in crate::model) async fn start(
        clusters: &'a Clusters,
        amqp_url: &str,
        binary: &Path,
        rollout: &'a Rollout,
        patience: Duration,
    ) -> Result<Self> {
        clusters.reset(rollout.source).await?;
        let queues = Queues::declare(amqp_url, format!("rollout-{:x}", seed::random())).await?;
        let program = configure(Program::new(binary), &Setup::default(), RelayName::First)
            .set("postgres.report_every_ms", "100")
            // A lost slot must stay lost until the step `recover`. The other model covers automatic recovery.
            .set("recover.auto", "false")
            .set("rabbitmq.url", amqp_url)
            .set("rabbitmq.exchange", &queues.exchange);
        let (admin, relay, events) = (clusters.connect(ADMIN).await?, None, Vec::new());
        let mut driver =
            Self { clusters, rollout, program, admin, queues, relay, events, has_lost_slot: false, patience };
        let source = rollout.source.to_string();
        driver.program(Config::default(), ADMIN).expect(&["init", "--roles", "--source", &source]).await?;
        driver.start_relay(Config::default()).await?;
        let mut migration = format!(
            "create table {TENANT} (like postrider.outbox including all); alter table {TENANT} drop due_at;
             grant select on {TENANT} to {RELAY}, {OPERATOR};"
        );
        if rollout.source == Source::Wal {
            migration.extend(["alter publication ", SLOT, " add table ", TENANT]);
        }
        driver.admin.batch_execute(&migration).await?;
        Ok(driver)
    }

    pub(in crate::model) async fn finish(mut self) -> Result<()> {
        self.relay = None;
        self.queues.delete().await
    }

    /// Performs a step that leads from the state `before` to the state `after`, and checks the result.
    pub(in crate::model) async fn step(&mut self, step: Step, before: State, after: State) -> Result<()> {
        match step {
            Step::Init(config) => self.init(config, after).await?,
            Step::Deploy(config) => {
                self.stop_relay().await?;
                self.start_relay(config).await?;
            }
            Step::Standby(config) => {
                let mut standby = self.program(config, RELAY).run()?;
                standby.wait_reason("standby", self.patience).await?;
                // Dropping the active relay kills it.
                self.relay.insert(standby).wait_ready(self.patience).await?;
            }
            Step::Recover(config) => self.recover(config, before).await?,
            Step::Stop => self.stop_relay().await?,
            Step::LoseSlot => self.lose_slot(before).await?,
            Step::Emit | Step::EmitAndDelete => self.emit(step == Step::Emit, after).await?,
        }
        if !after.is_running {
            return Ok(());
        }
        self.settle().await?;
        if let (Step::Emit | Step::EmitAndDelete, Some(event)) = (step, self.events.last()) {
            ensure!(
                after.is_read || !event.has_arrived,
                "the relay has sent an event of a table that it must not read"
            );
        }
        if matches!(step, Step::Recover(config) if config.has_tenant) {
            let missing =
                self.events.iter().position(|event| event.is_owed && event.has_row && !event.has_arrived);
            ensure!(missing.is_none(), "the recovery has not sent the event {missing:?}");
        }
        self.check(after).await
    }

    fn program(&self, config: Config, role: &str) -> Program {
        let mut program = self.program.clone().set("postgres.url", self.clusters.url(role));
        if config.has_tenant {
            program = program.set("outbox.table", format!("postrider.outbox,{TENANT}"));
        }
        if config.has_tenant && self.rollout.has_own_route {
            program = program.set("rabbitmq.routes", format!("{TENANT} {}", self.queues.name(AUDIT)));
        }
        if config.has_other_format {
            program = program.set("message.format", "envelope");
        }
        program
    }

    async fn init(&self, config: Config, after: State) -> Result<()> {
        let arguments: &[&str] =
            if self.rollout.skips_existing { &["init", "--existing", "skip"] } else { &["init"] };
        let output = self.program(config, ADMIN).output(arguments).await?;
        ensure!(output.code == Some(0), "init has failed: {output}");
        ensure!(
            output.stderr.contains(NOT_READ) == after.is_neglected(),
            "init has the wrong notice: {output}"
        );
        Ok(())
    }

    async fn start_relay(&mut self, config: Config) -> Result<()> {
        self.relay.insert(self.program(config, RELAY).run()?).wait_ready(self.patience).await
    }

    async fn stop_relay(&mut self) -> Result<()> {
        if let Some(mut relay) = self.relay.take() {
            let status = relay.terminate(LIMIT).await?;
            ensure!(status.success(), "stop the relay: it has ended with {status}");
            Slot::wait_free(&self.admin, SLOT, LIMIT).await?;
        }
        Ok(())
    }

    async fn lose_slot(&mut self, before: State) -> Result<()> {
        self.has_lost_slot = true;
        if self.relay.take().is_some() {
            Slot::wait_free(&self.admin, SLOT, LIMIT).await?;
        }
        if self.rollout.source == Source::Polling {
            let disable = format!(
                "alter table postrider.outbox disable trigger postrider_capture_{SLOT}; alter table {TENANT} disable trigger user"
            );
            return Ok(self.admin.batch_execute(&disable).await?);
        }
        for event in &mut self.events {
            event.is_on_its_way = false;
        }
        self.program(before.relay, ADMIN).expect(&["slot", "drop", "--yes"]).await.map(drop)
    }

    async fn recover(&mut self, config: Config, before: State) -> Result<()> {
        self.stop_relay().await?;
        let status = self.status(config).await?;
        // A gap that includes the table's rows from before its addition does not tell those from events.
        let mut gaps = status["gaps"].as_array().into_iter().flatten();
        if gaps.any(|gap| gap["cause"] == "table_added" && gap["from"] == 0) {
            self.events.iter_mut().for_each(|event| event.is_owed &= event.has_row);
        }
        // An operator may recover with any configuration of the rollout.
        let recover = ["recover", "--accept-difference", "message.format,rabbitmq.routes"];
        let output = self.program(config, ADMIN).output(&recover).await?;
        let is_refused = before.is_neglected() && !config.has_tenant && output.stderr.contains(NOT_READ);
        let is_lost = self.has_deleted() && output.stderr.contains(super::MAY_BE_LOST);
        ensure!(output.code == Some(0) || is_refused || is_lost, "recover has failed: {output}");
        self.start_relay(config).await
    }

    fn has_deleted(&self) -> bool {
        self.events.iter().any(|event| !event.has_row)
    }

    async fn emit(&mut self, keeps_row: bool, state: State) -> Result<()> {
        let id = database::probe_id();
        let insert = format!(
            "insert into {TENANT} (id, aggregate_type, aggregate_id, event_type, payload)
             values ('{id}', 'order', '{id}', '{}', '{{}}') returning pg_current_xact_id()::text",
            Route::Placed
        );
        // A session reports its statistics when it ends, and otherwise only after some seconds.
        let xid =
            self.clusters.connect(ADMIN).await?.query_one(&insert, &[]).await?.get::<_, &str>(0).parse()?;
        let is_owed = state.owes_events();
        self.events.push(Event {
            id,
            xid,
            has_row: true,
            is_owed,
            is_on_its_way: is_owed
                && state.is_read
                && !state.is_slot_lost
                && (state.is_running || !self.has_lost_slot),
            is_before_gaps: !state.may_have_gap,
            has_arrived: false,
        });
        if !keeps_row {
            self.clusters.connect(ADMIN).await?.batch_execute(&format!("delete from {TENANT}")).await?;
            self.admin.batch_execute(&format!("vacuum {TENANT}")).await?;
            for event in &mut self.events {
                event.has_row = false;
            }
        }
        Ok(())
    }

    /// Waits until the relay has acknowledged an event of the first table, and empties the queues.
    async fn settle(&mut self) -> Result<()> {
        let probe = database::probe_id();
        self.admin.batch_execute(&Outbox::of(&Setup::default()).lasting_probe(&probe)).await?;
        let relay = self.relay.as_mut().context("find the relay")?;
        eventually("an event of the first table", self.patience, async || {
            ensure!(relay.is_running()?, "the relay has exited:\n{}", relay.log_text());
            Ok(self.queues.take(PROBE).await?.filter(|delivery| delivery.message_id() == probe))
        })
        .await?;
        Slot::wait_caught_up(&self.admin, SLOT, self.patience).await?;
        let own_queue = if self.rollout.has_own_route { AUDIT } else { Route::Placed.word() };
        for queue in Queues::all().filter(|&queue| queue != PROBE) {
            while let Some(delivery) = self.queues.take(queue).await? {
                let event = self.events.iter_mut().find(|event| event.id == delivery.message_id());
                event.with_context(|| format!("the queue {queue} has an unknown event"))?.has_arrived = true;
                ensure!(queue == own_queue, "an event of the tenant has arrived in the queue {queue}");
            }
        }
        Ok(())
    }

    async fn status(&self, config: Config) -> Result<Value> {
        Ok(serde_json::from_str(&self.program(config, OPERATOR).expect(&["status", "--json"]).await?)?)
    }

    async fn check(&self, state: State) -> Result<()> {
        let status = self.status(state.relay).await?;
        let gaps = &status["gaps"];
        for (number, event) in self.events.iter().enumerate() {
            let is_in_gap = is_in_gap(event, &status);
            ensure!(event.has_arrived || !event.is_on_its_way, "the event {number} has not arrived");
            ensure!(
                event.has_arrived || !event.is_owed || is_in_gap,
                "the event {number} is neither delivered nor in {gaps}"
            );
            ensure!(
                !is_in_gap || !event.is_before_gaps || self.has_lost_slot,
                "the gaps {gaps} begin before the event {number}"
            );
        }
        // After a recovery, only deleted rows keep a gap open.
        ensure!(
            state.may_have_gap || self.has_deleted() || gaps == &Value::Array(Vec::new()),
            "nothing justifies the gaps {gaps}"
        );
        let warnings = &status["table_warnings"];
        ensure!(
            warnings.to_string().contains(NOT_READ) == state.is_neglected(),
            "status has the wrong warnings: {warnings}"
        );
        Ok(())
    }
}

fn is_in_gap(event: &Event, status: &Value) -> bool {
    status["gaps"].as_array().into_iter().flatten().any(|gap| {
        let range = gap["from"].as_u64().unwrap_or(u64::MAX)..gap["to"].as_u64().unwrap_or(u64::MAX);
        gap["table"].as_str().is_none_or(|table| table == TENANT) && range.contains(&event.xid)
    })
}
