//! Runs the steps of a sequence against the real binary and servers.
//!
//! The relay, the application and the operator log in as the roles from `sql/roles.sql`. Only `init`, `recover`,
//! `prune`, `slot` and the migrations use an administrator.

mod commands;
mod compare;
mod database;
mod history;
mod joining;
mod own_table;
mod queues;
mod races;
mod rollout;
mod tables;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;
use tokio::time::sleep;

use self::compare::keep_possible;
use self::database::{ADMIN, OPERATOR, Outbox, RELAY, WRITER};
use self::queues::Queues;
use super::reference::{EventId, Message, Model, Settings, Wait};
use super::step::{
    Aggregate, DatabaseAction, Feature, Label, QueueAction, RelayAction, RelayName, Route, RowAction, Scope,
    Setup, Shape, Step, Table,
};
use crate::oracle::Slot;
use crate::process::seed;
use crate::relay::{Program, Relay};
use crate::{LIMIT, Source, Sql, eventually};

pub(super) use self::joining::JoiningDriver;
pub(super) use self::rollout::RolloutDriver;
pub(super) use database::Clusters;

/// The relay's `retry.max_ms`.
const RETRY_MAX: Duration = Duration::from_millis(100);

/// One relay and its queues.
struct Deployment {
    name: RelayName,
    /// The configuration without `postgres.url`.
    program: Program,
    /// The active relay.
    process: Option<Relay>,
    standby: Option<Relay>,
    queues: Queues,
    /// The messages that may arrive again because of an earlier step.
    repeats: BTreeSet<Message>,
    /// The events that have arrived, other than by a replay.
    arrived: BTreeSet<EventId>,
    /// `None` if the positions may have changed.
    listed: Option<Listed>,
}

impl Deployment {
    /// Finds out which of two processes is the standby. They compete for the slot whenever both have to reconnect.
    async fn find_active(&mut self, limit: Duration) -> Result<()> {
        let (Some(active), Some(standby)) = (&mut self.process, &mut self.standby) else { return Ok(()) };
        let is_standby = async |process: &Relay| {
            let page = process.get("/readyz").await?;
            anyhow::Ok(serde_json::from_str::<Value>(&page.body)?["reason"] == "standby")
        };
        let have_swapped = eventually("exactly one relay to be the standby", limit, async || {
            let answers = (is_standby(active).await?, is_standby(standby).await?);
            Ok((answers.0 != answers.1).then_some(answers.0))
        });
        if have_swapped.await? {
            std::mem::swap(active, standby);
        }
        Ok(())
    }
}

/// What `quarantine list` and `scheduled list` showed when they last agreed with the model.
struct Listed {
    rows: Vec<String>,
    /// Each row's id and position.
    positions: Vec<(String, String)>,
}

/// The real system in which one sequence runs.
pub(super) struct Driver<'a> {
    clusters: &'a mut Clusters,
    setup: Setup,
    outbox: Outbox,
    /// The name of the table that `add-table` has created.
    second_table: Option<&'static str>,
    admin: Sql,
    writer: Sql,
    deployments: Vec<Deployment>,
    ids: BTreeMap<EventId, String>,
    /// The ids of the unrelated events that the current step has written.
    traffic: Vec<String>,
    /// How long the system may take to do what the model has done.
    patience: Duration,
}

impl<'a> Driver<'a> {
    /// Creates a new database and new queues, and starts the relays.
    pub(super) async fn start(
        clusters: &'a mut Clusters,
        amqp_url: &str,
        binary: &Path,
        model: &Model,
        patience: Duration,
    ) -> Result<Self> {
        let setup = model.setup.clone();
        clusters.reset(setup.source).await?;
        let (admin, writer) = (clusters.connect(ADMIN).await?, clusters.connect(WRITER).await?);
        let mut deployments = Vec::new();
        for &name in setup.relays() {
            let queues = Queues::declare(amqp_url, format!("{name}-{:x}", seed::random())).await?;
            let program = configure(Program::new(binary), &setup, name)
                .set("rabbitmq.url", amqp_url)
                .set("rabbitmq.exchange", &queues.exchange);
            let (repeats, arrived, listed) = Default::default();
            deployments.push(Deployment {
                name,
                program,
                process: None,
                standby: None,
                queues,
                repeats,
                arrived,
                listed,
            });
        }
        let outbox = Outbox::of(&setup);
        let (ids, traffic, second_table) = Default::default();
        let mut driver = Self {
            clusters,
            setup,
            outbox,
            second_table,
            admin,
            writer,
            deployments,
            ids,
            traffic,
            patience,
        };
        match driver.setup.table {
            Table::Standard => {}
            Table::Own => driver.admin.batch_execute(&own_table::create(&driver.setup)).await?,
            Table::Partitioned => {
                let script =
                    driver.program(RelayName::First, ADMIN).expect(&["sql", "outbox_partitioned"]).await?;
                driver.admin.batch_execute(&script).await?;
            }
        }
        if driver.setup.has(Feature::OldRow) {
            driver.insert_old_row().await?;
            if model.settings.mark == Some(Feature::MarkStatus) {
                driver.admin.batch_execute("update public.events set status = 'failed'").await?;
                let source = driver.setup.source.to_string();
                driver
                    .program(RelayName::First, ADMIN)
                    .expect(&["init", "--existing", "publish", "--source", &source])
                    .await?;
            }
        }
        for &name in driver.setup.relays() {
            // A relay that marks its rows can leave the decision about older ones for later.
            let marks = name == RelayName::First && model.settings.mark.is_some();
            if driver.setup.has(Feature::OldRow) && !marks {
                let skip = ["init", "--existing", "skip", "--source", &driver.setup.source.to_string()];
                driver.program(name, ADMIN).expect(&skip).await?;
            }
            driver.init(name).await?;
        }
        for &name in driver.setup.relays() {
            driver.start_relay(name, model).await?;
        }
        Ok(driver)
    }

    /// Ends the relays and deletes the queues.
    pub(super) async fn finish(mut self) -> Result<()> {
        for deployment in &mut self.deployments {
            (deployment.standby, deployment.process) = (None, None);
            deployment.queues.delete().await?;
        }
        Ok(())
    }

    /// The end of each running relay's log.
    pub(super) fn logs(&self) -> String {
        let log = |deployment: &Deployment| {
            let lines = deployment.process.as_ref()?.log();
            let last = lines[lines.len().saturating_sub(12)..].join("\n");
            Some(format!("\nthe log of the {} relay ends:\n{last}", deployment.name))
        };
        self.deployments.iter().filter_map(log).collect()
    }

    /// Performs a step, and returns those of its `outcomes` that agree with the result. `wait` suits all of them, and
    /// `due` is the due time that the next `fall-due` step waits for.
    pub(super) async fn step(
        &mut self,
        step: Step,
        mut outcomes: Vec<Model>,
        wait: Wait,
        due: SystemTime,
    ) -> Result<Vec<Model>> {
        // No race changes the configuration or the events that a step writes, so any outcome can describe those.
        let (model, mut finished) = (&outcomes[0], None);
        match step {
            Step::Emit(shape, label, aggregate, route) => {
                self.emit(shape, label, aggregate, route, model, due).await?;
            }
            Step::Row(action, label) => self.change_rows(action, label).await?,
            Step::CancelTimer(aggregate, route) => {
                let call = format!(
                    "select postrider.cancel('order', '{}', '{route}')",
                    database::aggregate_id(aggregate)
                );
                self.writer.batch_execute(&call).await?;
            }
            Step::Database(DatabaseAction::Prune) => finished = Some(self.prune().run_with_preview().await?),
            Step::Database(action) => self.change_database(action, model, due).await?,
            Step::Queue(action, relay, route) => self.change_queue(action, relay, route).await?,
            Step::Relay(RelayAction::Stop, RelayName::First)
                if outcomes.iter().all(Model::forbids_another_backfill) =>
            {
                self.change_relay(RelayAction::Stop, RelayName::First, model).await?;
                self.program(RelayName::First, ADMIN).expect(&["init", "--existing", "publish"]).await?;
            }
            Step::Relay(action, relay) => self.change_relay(action, relay, model).await?,
            Step::Request(request, relay, selector) => {
                finished = Some(self.request(request, relay, selector, wait)?.run_with_preview().await?);
            }
            Step::Replay(mode, relay, selector) => {
                finished = Some(self.replay(mode, relay, selector, wait).await?);
            }
            Step::Erase(selector) => finished = Some(self.erase(selector, wait).run_with_preview().await?),
            Step::During(decision, relay, selector, activity) => {
                finished = Some(
                    Box::pin(self.decide_during((decision, relay, selector), activity, wait, due)).await?,
                );
            }
        }
        let Some(finished) = finished else { return self.compare(outcomes).await };
        keep_possible(&mut outcomes, |model| finished.check(&model.report, self.outbox.table))?;
        self.compare(outcomes).await.map_err(|error| anyhow!("{error:#}\n{finished}"))
    }

    async fn change_queue(&mut self, action: QueueAction, name: RelayName, route: Route) -> Result<()> {
        self.deployments[name as usize].queues.change(action, route).await?;
        if action == QueueAction::Bind {
            // For this long after its last failure, a route's events are quarantined without an attempt.
            sleep(2 * RETRY_MAX).await;
        }
        Ok(())
    }

    fn program(&self, name: RelayName, role: &str) -> Program {
        self.deployments[name as usize].program.clone().set("postgres.url", self.clusters.url(role))
    }

    async fn init(&self, name: RelayName) -> Result<()> {
        let source = self.setup.source.to_string();
        self.program(name, ADMIN).expect(&["init", "--roles", "--source", &source]).await.map(drop)
    }

    /// A switch gives up and changes nothing if the relay needs more than three seconds, so it may have to be repeated.
    async fn switch(&mut self, name: RelayName) -> Result<()> {
        self.deployments[name as usize].listed = None;
        let end = Instant::now() + self.patience;
        loop {
            match self.init(name).await {
                Err(error)
                    if Instant::now() < end
                        && format!("{error:#}").contains("did not deliver all events within") =>
                {
                    sleep(RETRY_MAX).await;
                }
                result => return result,
            }
        }
    }

    async fn insert_old_row(&mut self) -> Result<()> {
        let id = database::row_id(EventId(0, 0));
        let insert = if self.setup.table == Table::Own {
            self.outbox.insert(std::slice::from_ref(&id), "a", "placed", Shape::Plain, "null")
        } else {
            // `postrider.emit` does not exist yet.
            format!(
                "insert into postrider.outbox (id, aggregate_type, aggregate_id, event_type, payload)
                 values ('{id}', 'order', 'a', 'placed', '{{}}')"
            )
        };
        self.ids.insert(EventId(0, 0), id);
        Ok(self.admin.batch_execute(&insert).await?)
    }

    async fn emit(
        &mut self,
        shape: Shape,
        label: Label,
        aggregate: Aggregate,
        route: Route,
        model: &Model,
        due: SystemTime,
    ) -> Result<()> {
        let due = database::timestamp(due)?;
        if shape == Shape::Timer {
            self.ids
                .insert(EventId(label, 0), database::schedule(&self.writer, aggregate, route, &due).await?);
            return Ok(());
        }
        self.ids.extend(model.events.keys().filter(|id| id.0 == label).map(|&id| (id, database::row_id(id))));
        let due = if shape == Shape::Later { &due } else { "null" };
        let insert = self.outbox.insert(
            &self.ids_of(label),
            database::aggregate_id(aggregate),
            route.word(),
            shape,
            due,
        );
        Ok(self.writer.batch_execute(&insert).await?)
    }

    fn ids_of(&self, label: Label) -> Vec<String> {
        self.ids.iter().filter(|(event, _)| event.0 == label).map(|(_, id)| id.clone()).collect()
    }

    async fn change_rows(&self, action: RowAction, label: Label) -> Result<()> {
        let ids = self.ids_of(label);
        match action {
            RowAction::Cancel => {
                self.writer.batch_execute(&format!("select postrider.cancel('{}'::text)", ids[0])).await?;
            }
            RowAction::Delete => self.writer.batch_execute(&self.outbox.delete(&ids)).await?,
            RowAction::Overwrite | RowAction::MoveOn => {
                self.update_rows(&ids, &own_table::update(action, &ids)).await?;
            }
            RowAction::Update => self.update_rows(&ids, &self.outbox.correct(&ids)).await?,
        }
        Ok(())
    }

    /// Checks that a pending timer among `ids` cannot be postponed, and then runs `update` as a correction.
    async fn update_rows(&self, ids: &[String], update: &str) -> Result<()> {
        // A session reports its statistics when it ends, and otherwise only after some seconds.
        let session = self.clusters.connect(ADMIN).await?;
        match session.execute(&self.outbox.postpone(ids), &[]).await {
            Ok(rows) => anyhow::ensure!(rows == 0, "an update has postponed a pending timer"),
            Err(error) if error.code() == Some(&tokio_postgres::error::SqlState::CHECK_VIOLATION) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(session.batch_execute(&format!("set postrider.correct_timers = on; {update}")).await?)
    }

    async fn change_database(
        &mut self,
        action: DatabaseAction,
        model: &Model,
        due: SystemTime,
    ) -> Result<()> {
        let table = self.outbox.table;
        match action {
            DatabaseAction::FallDue => sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await,
            DatabaseAction::Vacuum => self.admin.batch_execute(&format!("vacuum full {table}")).await?,
            DatabaseAction::Alter => {
                let alter =
                    format!("alter table {table} alter event_version type integer using event_version + 0");
                self.admin.batch_execute(&alter).await?;
            }
            DatabaseAction::ReplaceKey => self.admin.batch_execute(own_table::REPLACE_KEY).await?,
            DatabaseAction::Prune => unreachable!("the step runs this command, because it has a report"),
            DatabaseAction::Crash => {
                self.clusters.crash().await?;
                self.reconnect().await?;
            }
            DatabaseAction::Switch => {
                self.setup.source = model.setup.source;
                self.admin.batch_execute(&format!("alter role {RELAY} replication")).await?;
                for &name in self.setup.relays() {
                    self.switch(name).await?;
                }
            }
            DatabaseAction::AddTable | DatabaseAction::RenameTable | DatabaseAction::RemoveTable => {
                Box::pin(self.change_tables(action, model)).await?;
            }
            DatabaseAction::ToggleFilter
            | DatabaseAction::StartMarking
            | DatabaseAction::ToggleFilterAndMark => {
                Box::pin(self.change_settings(model)).await?;
            }
            DatabaseAction::Restore => {
                for &name in self.setup.relays() {
                    self.kill(name).await?;
                }
                self.clusters.restore(self.setup.source).await?;
                self.reconnect().await?;
                for &name in self.setup.relays() {
                    recover(&self.program(name, ADMIN)).await?;
                    self.init(name).await?;
                }
                if self.setup.table == Table::Own {
                    self.admin.batch_execute(&own_table::grants(&self.setup)).await?;
                }
                self.grant_second_table().await?;
                for &name in self.setup.relays() {
                    self.start_relay(name, model).await?;
                }
            }
        }
        Ok(())
    }

    async fn reconnect(&mut self) -> Result<()> {
        (self.admin, self.writer) =
            (self.clusters.connect(ADMIN).await?, self.clusters.connect(WRITER).await?);
        Ok(())
    }

    async fn change_relay(&mut self, action: RelayAction, name: RelayName, model: &Model) -> Result<()> {
        let (admin, is_wal) = (self.program(name, ADMIN), self.setup.source == Source::Wal);
        let trigger =
            |verb| format!("alter table {} {verb} trigger postrider_capture_{name}", self.outbox.table);
        let (disable, enable) = (trigger("disable"), trigger("enable always"));
        match action {
            RelayAction::Kill => return self.kill(name).await,
            RelayAction::Takeover => return self.take_over(name).await,
            RelayAction::Stop => {
                self.deployments[name as usize].standby = None;
                let process = self.deployments[name as usize].process.as_mut().context("find the relay")?;
                let status = process.terminate(LIMIT).await?;
                ensure!(status.success(), "stop the relay: it has ended with {status}");
                return self.kill(name).await;
            }
            RelayAction::LoseSlot => {
                self.kill(name).await?;
                if is_wal {
                    return self.give_up(name, "slot drop", &model.report).await;
                }
                return Ok(self.admin.batch_execute(&disable).await?);
            }
            RelayAction::CancelReplays => {
                return self.program(name, OPERATOR).expect(&["replay", "--cancel"]).await.map(drop);
            }
            RelayAction::AutoRecover if !is_wal => self.admin.batch_execute(&enable).await?,
            RelayAction::Start | RelayAction::AutoRecover => {}
            RelayAction::Recover => recover(&admin).await?,
            RelayAction::Forget => {
                self.forget(name).await?;
                admin.expect(&["init", "--source", "wal", "--existing", "publish"]).await?;
            }
            RelayAction::Dismiss => {
                admin.expect(&["slot", "create"]).await?;
                self.give_up(name, "recover --dismiss", &model.report).await?;
            }
            RelayAction::Advance => self.give_up(name, "slot advance --to end", &model.report).await?,
        }
        self.start_relay(name, model).await
    }

    fn relay_program(&self, name: RelayName) -> Program {
        let program = self.program(name, RELAY);
        if self.setup.has(Feature::Spilling) {
            return program.set("limits.in_flight_events", "1").set("limits.spill_bytes", "1000000000");
        }
        program
    }

    async fn start_relay(&mut self, name: RelayName, model: &Model) -> Result<()> {
        let program = self.relay_program(name);
        let deployment = &mut self.deployments[name as usize];
        deployment.listed = None;
        let process = deployment.process.insert(program.run()?);
        if !model.relay(name).is_halted() {
            process.wait_ready(self.patience).await?;
        }
        // A relay is ready before it has repaired a gap.
        let is_repaired =
            "select gap_from is null and not exists (select from postrider.existing e where e.slot = $1)
                           from postrider.relay where slot = $1";
        eventually("the gaps to be closed", self.patience, async || {
            Ok(self.admin.query_one(is_repaired, &[&name.word()]).await?.get::<_, bool>(0).then_some(()))
        })
        .await?;
        if self.setup.has(Feature::Standby) {
            if model.relay(name).is_halted() {
                let process = self.deployments[name as usize].process.as_mut().context("find the relay")?;
                process.wait_reason("held", self.patience).await?;
            }
            self.start_standby(name).await?;
        }
        Ok(())
    }

    async fn start_standby(&mut self, name: RelayName) -> Result<()> {
        let standby = self.relay_program(name).run()?;
        self.deployments[name as usize].standby.insert(standby).wait_reason("standby", self.patience).await
    }

    async fn take_over(&mut self, name: RelayName) -> Result<()> {
        if !self.setup.has(Feature::Standby) {
            self.start_standby(name).await?;
        }
        let deployment = &mut self.deployments[name as usize];
        let standby = deployment.standby.take().context("find the standby relay")?;
        // Dropping the active relay kills it.
        deployment.process.insert(standby).wait_ready(self.patience).await?;
        if self.setup.has(Feature::Standby) {
            self.start_standby(name).await?;
        }
        Ok(())
    }

    /// Kills the relay and its standby if they are running, and waits until PostgreSQL has noticed.
    async fn kill(&mut self, name: RelayName) -> Result<()> {
        self.deployments[name as usize].standby = None;
        if self.deployments[name as usize].process.take().is_some() {
            Slot::wait_free(&self.admin, name.word(), LIMIT).await?;
        }
        Ok(())
    }
}

/// Adds the settings that the relay and all commands share.
fn configure(program: Program, setup: &Setup, name: RelayName) -> Program {
    let (scope, unrouted) = match setup.scope {
        Scope::Key => ("key", "key"),
        Scope::Event => ("event", "event"),
        Scope::Halt => ("halt", "key"),
        Scope::Accept => ("key", "accept"),
        Scope::Drop => ("key", "drop"),
    };
    let retry_max_ms = RETRY_MAX.as_millis().to_string();
    let mut settings = vec![
        ("postgres.slot", name.word()),
        ("postgres.publication", name.word()),
        ("rabbitmq.routing_key", "{event_type}"),
        ("rabbitmq.lanes", "2"),
        ("quarantine.scope", scope),
        ("quarantine.unrouted", unrouted),
        ("quarantine.burst_events", "1000000"),
        ("retry.attempts", "2"),
        ("retry.first_ms", "5"),
        ("retry.max_ms", &retry_max_ms),
        ("retry.jitter", "0"),
        // On a busy machine, these timeouts would cause duplicates that the model does not allow.
        ("rabbitmq.confirm_timeout_ms", "600000"),
        ("rabbitmq.heartbeat_s", "600"),
        ("polling.lease_ms", "300000"),
        ("http.stalled_after_ms", "86400000"),
        // A graceful stop waits this long for events that a full queue rejects.
        ("limits.drain_timeout_ms", "1000"),
    ];
    if setup.table == Table::Own {
        settings.extend(own_table::mapping(setup));
    }
    if setup.has(Feature::Unordered) {
        settings.push(("outbox.ordered", "false"));
    } else if setup.table == Table::Own {
        settings.push(("outbox.aggregate_id", "customer"));
    }
    if !setup.has(Feature::AutoRetry) {
        settings.push(("quarantine.auto_retry", "false"));
    }
    if setup.has(Feature::Properties) {
        settings.extend([("message.reply_to", "reply.{id}"), ("message.content_encoding", "identity")]);
    }
    let program = own_table::with_settings(program, Settings::at_start(setup), name);
    // After a change of these settings, a command can run before a relay has started with them.
    let program = program.argument(
        "--accept-difference=outbox.only,outbox.published_at,outbox.published_also,outbox.published_value,\
         outbox.unpublished_values,outbox.delete_published",
    );
    settings.into_iter().fold(program, |program, (key, value)| program.set(key, value))
}

/// Part of the error for a gap that stays open after a recovery.
const MAY_BE_LOST: &str = "events may be lost";

/// Runs `recover`. It may report a loss, because each probe deletes its row. The model of rollouts checks that report.
async fn recover(admin: &Program) -> Result<()> {
    let output = admin.output(&["recover"]).await?;
    ensure!(output.code == Some(0) || output.stderr.contains(MAY_BE_LOST), "recover has failed: {output}");
    Ok(())
}
