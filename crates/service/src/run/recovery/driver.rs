//! Runs the loop against PostgreSQL: gathers the facts and performs the steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use postrider_config::Config;
use postrider_postgres::source::{self, SlotProof};
use postrider_postgres::{
    Admin, Continuity, DeliveredBefore, DeliveredPosition, Error, FatalProblem, Inspection, Progress, Reason,
    Recovery, RelayTarget, SlotOptions, SlotRepair, Source, TimelineHistory, preflight, setup,
};
use postrider_relay::{Columns, Lsn};
use tracing::{info, warn};

use super::facts::{Evidence, Facts, Holder, Slot};
use super::plan::{Known, Outcome, Policy, Step, wanted_step};
use super::{Database, drive};
use crate::metrics::Metrics;

/// How long one automatic attempt to create a slot waits for open transactions.
const TRANSACTION_WAIT: Duration = Duration::from_secs(60);
/// The same for the gap of a healthy slot. Delivery pauses meanwhile, although the gap may contain nothing.
const GAP_WAIT: Duration = Duration::from_secs(2);

/// The consequences of a database that has gone back in time, for warnings.
pub(crate) const GONE_BACK_ADVICE: &str =
    "it may reuse event ids or resend the original's events; see Restores and copies in the manual";

/// The notice for rows whose commit order is not known.
pub const APPROXIMATE_ORDER: &str = "the order within an aggregate is approximate: these rows have no \
    aggregate_seq, and no reliable serial column or commit timestamp";

/// A policy with its settings, and the process's memory.
pub struct Driver {
    policy: Policy,
    columns: Columns,
    /// How a slot is created.
    pub options: SlotOptions,
    /// See [`DeliveredBefore::of`].
    pub margin: Duration,
    /// Is told about each object that a step creates, and about each wait.
    pub on_progress: fn(&Progress),
    metrics: Option<Arc<Metrics>>,
    known: Mutex<Known>,
    state: Mutex<DriverState>,
}

/// What the process knows and the server does not report.
#[derive(Clone, Default)]
struct DriverState {
    /// A slot whose WAL turned out to be missing, although `pg_replication_slots` may show it as valid.
    unreadable: Option<(SlotStart, FatalProblem)>,
    /// The latest session was a polling one.
    has_polled: bool,
    /// The warning that the database has gone back is logged, and no session has started since.
    has_warned: bool,
    /// The configuration has been compared with the recorded relays.
    has_checked_configuration: bool,
    /// Why the latest check of the slot had no result.
    unproven: Option<String>,
    /// A slot that was seen to skip events, until its gap is recorded. A later check without a result does not clear it.
    skipping: Option<SlotStart>,
}

/// Where decoding of a slot starts. This distinguishes the slot from a replacement with the same name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SlotStart {
    timeline: i32,
    restart_lsn: Lsn,
}

impl SlotStart {
    pub(crate) fn of(inspection: &Inspection) -> Option<Self> {
        Some(Self { timeline: inspection.timeline?, restart_lsn: inspection.slot.as_ref()?.restart_lsn? })
    }
}

/// One observation, with the details behind its facts.
pub struct Seen {
    /// What the last check has found.
    pub inspection: Box<Inspection>,
    /// What an operator must fix, or what a recovery repairs.
    pub problem: Option<FatalProblem>,
    /// The assessment of a promoted slot.
    continuity: Option<Continuity>,
    /// Whether decoding skips events, if that was checked.
    pub proof: Option<SlotProof>,
}

impl Seen {
    /// The error for [`Step::Stop`].
    pub fn into_error(self) -> Error {
        self.problem.map_or_else(|| Error::Outage("check the slot: it has just changed".into()), Error::from)
    }
}

impl Driver {
    /// Creates a driver that takes the steps which `policy` permits.
    pub fn new(config: &Config, policy: Policy) -> Self {
        Self {
            policy,
            columns: config.outbox.columns(),
            options: SlotOptions { wait: TRANSACTION_WAIT, failover: config.recover.failover },
            margin: Duration::MAX,
            on_progress: |_| {},
            metrics: None,
            known: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// The drivers of `postrider run` for the WAL and for polling. The second is needed only with `recover.auto`.
    pub(crate) fn for_run(config: &Config, metrics: &Arc<Metrics>) -> (Self, Option<Self>) {
        let auto = config.recovers();
        let new = |source| Self {
            metrics: Some(Arc::clone(metrics)),
            ..Self::new(config, Policy::Run { source, auto })
        };
        (new(Source::Wal), auto.then(|| new(Source::Polling)))
    }

    /// A driver with the same settings and no memory.
    pub(crate) fn with_policy(&self, policy: Policy) -> Self {
        let (columns, metrics) = (self.columns.clone(), self.metrics.clone());
        Self { policy, columns, metrics, known: Mutex::default(), state: Mutex::default(), ..*self }
    }

    pub(crate) fn policy(&self) -> Policy {
        self.policy
    }

    /// Whether this is a relay that recovers by itself.
    pub(crate) fn recovers(&self) -> bool {
        matches!(self.policy, Policy::Run { auto: true, .. })
    }

    pub(crate) fn on_session_start(&self, source: Source) {
        let mut state = self.state.lock();
        (state.has_polled, state.has_warned) = (source == Source::Polling, false);
    }

    /// Remembers that streaming from `slot` has failed for good.
    pub(crate) fn on_unreadable(&self, slot: SlotStart, problem: FatalProblem) {
        self.state.lock().unreadable = Some((slot, problem));
    }

    /// Whether the relay that made this inspection during its session has something to repair.
    pub(crate) fn is_due(&self, target: &RelayTarget, inspection: &Inspection) -> bool {
        let (facts, _) = Facts::of(inspection, target, &Evidence::default(), Instant::now());
        !wanted_step(&facts, &self.known.lock(), self.policy).is_final()
    }

    /// Returns the step that the policy calls for, without changing anything.
    pub async fn preview(&self, admin: &Admin, target: &RelayTarget) -> Result<(Step, Seen), Error> {
        let (facts, seen) = self.observe(admin, target, None).await?;
        Ok((wanted_step(&facts, &Known::default(), self.policy), seen))
    }

    /// Runs the loop, and returns its final step and the observation that led to it. `delivered` can prove that a promoted
    /// slot skips nothing. After an error, close the connection to release the lock.
    pub async fn run(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        delivered: Option<&DeliveredPosition>,
    ) -> Result<(Step, Seen), Error> {
        self.check_configuration_once(admin, target).await?;
        let mut run =
            Run { driver: self, admin, target, delivered, seen: None, has_lock: false, dropped_for: None };
        let mut known = *self.known.lock();
        let step = Box::pin(drive(&mut run, &mut known, self.policy)).await;
        *self.known.lock() = known;
        let step = step?;
        if run.has_lock {
            source::unlock_recovery(admin, target.slot()).await?;
        }
        Ok((step, run.seen.expect("a step follows an observation")))
    }

    /// Keeps a starting relay from taking over another outbox's slot or lease. Every relay begins with the WAL's policy, also
    /// if it then polls. Commands make this check when they connect.
    async fn check_configuration_once(&self, admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
        let is_checked = self.state.lock().has_checked_configuration;
        if !is_checked && matches!(self.policy, Policy::Run { source: Source::Wal, .. }) {
            for warning in preflight::check_configuration(admin, target, preflight::Intent::SetUp).await? {
                warn!("{warning}");
            }
            self.state.lock().has_checked_configuration = true;
        }
        Ok(())
    }

    /// Describes the recovery that begins with `step`, if it begins one.
    pub fn recovery_at(&self, step: Step, seen: &Seen) -> Option<Recovery> {
        match step {
            Step::Prepare(slot) => Some(self.recovery(seen, slot)),
            Step::DropSlot => Some(self.recovery(seen, SlotRepair::Replace)),
            _ => None,
        }
    }

    /// Describes the recovery that treats the slot as `slot` says.
    fn recovery(&self, seen: &Seen, slot: SlotRepair) -> Recovery {
        let delivered = match slot {
            SlotRepair::None => seen.inspection.gap(),
            SlotRepair::Keep | SlotRepair::Replace => {
                Some(DeliveredBefore::of(&seen.inspection, self.margin))
            }
        };
        Recovery {
            problem: seen.problem.clone().expect("a recovery follows a problem or a gap"),
            slot,
            backfill: postrider_postgres::Backfill { columns: self.columns.clone(), delivered },
        }
    }

    async fn observe(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        delivered: Option<&DeliveredPosition>,
    ) -> Result<(Facts, Seen), Error> {
        let inspection = Box::new(preflight::inspect(admin, target).await?);
        let evidence = self.gather(admin, target, &inspection, delivered).await?;
        let (facts, problem) = Facts::of(&inspection, target, &evidence, Instant::now());
        Ok((facts, Seen { inspection, problem, continuity: evidence.continuity, proof: evidence.proof }))
    }

    /// Runs the further queries that `inspection` and the policy call for, and warns if the database has gone back.
    async fn gather(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        inspection: &Inspection,
        delivered: Option<&DeliveredPosition>,
    ) -> Result<Evidence, Error> {
        let (slot, mut evidence) = (target.slot(), Evidence::default());
        let (facts, _) = Facts::of(inspection, target, &evidence, Instant::now());
        if facts.source == Source::Polling {
            if inspection.record.iter().any(|row| row.system_identifier != inspection.system_identifier) {
                self.warn_once("the database may have gone back: it is in another cluster, as after a restore or pg_upgrade");
            }
            return Ok(evidence);
        }
        let DriverState { unreadable, has_polled, .. } = self.state.lock().clone();
        evidence.dropped_schema =
            source::dropped_polling_schema(admin, target, inspection, has_polled).await?;
        if evidence.dropped_schema.is_some() {
            return Ok(evidence);
        }
        let streams = matches!(self.policy, Policy::Run { source: Source::Wal, .. } | Policy::SendBackfill);
        if streams {
            if inspection.in_recovery {
                return Err(Error::Outage(format!("{} is a standby now", admin.endpoint()).into()));
            }
            // This also rules out a pooler, and a switch that dropped the slot during the inspection.
            if let Err(error) = preflight::require_source(admin, slot, Source::Wal).await {
                // On an incomplete schema, no later inspection would show that the relay polls either.
                if inspection.record.is_some() {
                    inspection.check_schema_version()?;
                }
                return Err(error);
            }
        }
        evidence.unreadable =
            unreadable.and_then(|(start, lost)| (Some(start) == SlotStart::of(inspection)).then_some(lost));
        evidence.is_restored =
            facts.problem == Some(Reason::NoSlot) && preflight::is_restored(admin, slot).await?;
        if facts.holder.is_none() {
            evidence.blocked_relay = blocked_relay(admin, slot).await?;
        }
        evidence.has_copies = (self.recovers() || self.policy == Policy::Recover)
            && inspection.backfill().is_some()
            && source::has_started_backfill(admin, target).await?;
        let is_promoted = streams && facts.slot == Slot::Readable && inspection.awaits_adoption(target);
        let mut history = TimelineHistory::default();
        if is_promoted || (delivered.is_some() && facts.slot == Slot::Missing) {
            history = source::timeline_history(admin, target).await?;
        }
        evidence.continuity = is_promoted.then(|| inspection.continuity(delivered, &history));
        let is_usable = facts.problem.is_none() && evidence.unreadable.is_none();
        // A promoted slot is checked when it is adopted.
        if is_usable && facts.holder.or(evidence.blocked_relay).is_none() && !is_promoted {
            evidence.proof = Box::pin(self.prove(admin, target, inspection)).await?;
        }
        if delivered.is_some_and(|delivered| delivered.is_rolled_back(inspection, &history)) {
            self.warn_once("the database has gone back: it lacks WAL that this relay has already read");
        } else if matches!(facts.problem, Some(Reason::NoSlot | Reason::SlotElsewhere))
            && !inspection.awaits_adoption(target)
            && (evidence.is_restored || preflight::has_moved_since(admin, inspection).await?)
        {
            self.warn_once(
                "the database may have gone back: its slot is gone, as after a restore, a copy or a failover",
            );
        }
        Ok(evidence)
    }

    /// Checks whether decoding skips events, if the policy depends on that.
    async fn prove(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        inspection: &Inspection,
    ) -> Result<Option<SlotProof>, Error> {
        if !matches!(self.policy, Policy::Run { source: Source::Wal, .. } | Policy::Recover) {
            return Ok(None);
        }
        let proof = match source::prove_slot(admin, target, inspection, None).await {
            // The command may need no walsender, and a relay repeats the check.
            Err(error) if self.policy == Policy::Recover && !inspection.awaits_adoption(target) => {
                SlotProof::Unproven(format!("the command failed to {error}"))
            }
            proof => proof?,
        };
        let (start, mut state) = (SlotStart::of(inspection), self.state.lock());
        let has_skipped = start.is_some() && state.skipping == start;
        if proof == SlotProof::SkipsEvents || (has_skipped && proof != SlotProof::Proven) {
            state.skipping = start;
            return Ok(Some(SlotProof::SkipsEvents));
        }
        if let SlotProof::Unproven(why) = &proof
            && self.policy != Policy::Recover
            && state.unproven.replace(why.clone()).as_ref() != Some(why)
        {
            warn!("continuing without proof that the slot decodes every event, because {why}");
        }
        Ok(Some(proof))
    }

    fn warn_once(&self, what: &str) {
        if !std::mem::replace(&mut self.state.lock().has_warned, true) {
            warn!("{what}; {GONE_BACK_ADVICE}");
        }
    }
}

pub(super) async fn blocked_relay(admin: &Admin, slot: &str) -> Result<Option<Holder>, Error> {
    Ok(source::unsendable_lock(admin, slot)
        .await?
        .map(|lock| Holder::Blocked { pid: lock.pid, is_settled: lock.is_settled }))
}

/// One run of the loop for a relay's source.
struct Run<'a> {
    driver: &'a Driver,
    admin: &'a Admin,
    target: &'a RelayTarget,
    delivered: Option<&'a DeliveredPosition>,
    seen: Option<Seen>,
    has_lock: bool,
    /// The problem for which this run has dropped the slot. Later observations show only that the slot is missing.
    dropped_for: Option<FatalProblem>,
}

impl Database for Run<'_> {
    async fn observe(&mut self) -> Result<Facts, Error> {
        let (facts, seen) = self.driver.observe(self.admin, self.target, self.delivered).await?;
        self.seen = Some(seen);
        Ok(facts)
    }

    async fn perform(&mut self, step: Step) -> Result<Outcome, Error> {
        let (admin, target, slot) = (self.admin, self.target, self.target.slot());
        let seen = self.seen.as_ref().expect("a step follows an observation");
        let on_progress = &mut |progress| (self.driver.on_progress)(&progress);
        match step {
            Step::Lock => {
                source::lock_recovery(admin, slot).await?;
                self.has_lock = true;
            }
            Step::RecordGap => setup::record_moved_slot(admin, slot).await?,
            Step::RecordSkippedEvents => {
                self.record_skipped_events(seen, seen.proof.as_ref().expect("the step follows a check"))
                    .await?;
            }
            Step::Adopt => self.adopt(seen).await?,
            Step::Measure => return self.measure(seen).await,
            Step::DropSlot => {
                setup::slot_drop(admin, slot).await?;
                self.dropped_for.clone_from(&seen.problem);
            }
            Step::Prepare(repair) => return Box::pin(self.prepare(seen, repair)).await,
            Step::FinishBackfill => drop(source::finish_backfill(admin, target).await?),
            // The transaction that switches repeats the checks of the decision, because a relay may run until then.
            Step::RecordSource(Source::Wal) => {
                Box::pin(setup::switch_to_wal(admin, target, self.driver.options, on_progress)).await?;
            }
            Step::RecordSource(Source::Polling) | Step::CopyToPolling => {
                Box::pin(setup::switch_to_polling(admin, target, step == Step::CopyToPolling, on_progress))
                    .await?;
            }
            _ => unreachable!("{step:?} is final or belongs to a named slot"),
        }
        Ok(Outcome::Done)
    }
}

impl Run<'_> {
    /// Returns whether a gap was recorded.
    async fn record_skipped_events(&self, seen: &Seen, proof: &SlotProof) -> Result<bool, Error> {
        let gap =
            Box::pin(source::record_skipped_events(self.admin, self.target, &seen.inspection, proof)).await?;
        self.driver.state.lock().skipping = None;
        if let Some(gap) = &gap {
            warn!(timeline = seen.inspection.timeline, "{}: recorded a gap", gap.what);
        }
        Ok(gap.is_some())
    }

    async fn adopt(&self, seen: &Seen) -> Result<(), Error> {
        let Seen { inspection, problem, .. } = seen;
        let continuity = match seen.continuity {
            Some(continuity) => continuity,
            None => source::assess_slot(self.admin, self.target, inspection).await?,
        };
        let delivered = if let Continuity::Proven(delivered) = continuity { Some(delivered) } else { None };
        let proof = Box::pin(source::prove_slot(self.admin, self.target, inspection, delivered)).await?;
        let may_skip = self.record_skipped_events(seen, &proof).await?;
        if !source::adopt_slot(self.admin, self.target, inspection, continuity).await? {
            let slot = self.target.slot();
            return Err(Error::Outage(format!("adopt the slot {slot}: it changed meanwhile").into()));
        }
        let timeline = inspection.timeline;
        match (seen.continuity, problem) {
            _ if may_skip => {}
            (Some(Continuity::Gap), _) => {
                warn!(timeline, "the server was promoted and its slot may skip events: recorded a gap");
            }
            (Some(_), _) => info!(timeline, "the server was promoted and its slot skips no event"),
            _ if self.driver.policy == Policy::AdoptWhileBlocked => {
                warn!("another client has moved the slot: recorded a gap");
            }
            (None, Some(problem)) if self.driver.policy != Policy::Adopt => {
                warn!("adopting the slot, and recording a gap: {}", problem.what);
            }
            (None, _) => {}
        }
        Ok(())
    }

    async fn measure(&self, seen: &Seen) -> Result<Outcome, Error> {
        let is_gap = seen.problem.as_ref().is_some_and(|problem| problem.reason == Reason::ExistingRows);
        let recovery =
            self.driver.recovery(seen, if is_gap { SlotRepair::None } else { SlotRepair::Replace });
        let (rows, probably_delivered) =
            source::measure_backfill(self.admin, self.target, &recovery.backfill).await?;
        let outcome = Outcome::Measured { rows, probably_delivered };
        if outcome.is_excessive() {
            warn!(
                "automatic recovery is left to an operator, because {probably_delivered} of its {rows} rows were probably \
                 delivered before, as after a table rewrite or a mass update: {}; run postrider recover to send them all",
                recovery.problem.what
            );
        }
        Ok(outcome)
    }

    async fn prepare(&self, seen: &Seen, repair: SlotRepair) -> Result<Outcome, Error> {
        let (Driver { on_progress, metrics, .. }, admin, target) = (self.driver, self.admin, self.target);
        let recovery = self.driver.recovery(seen, repair);
        let what = &self.dropped_for.as_ref().unwrap_or(&recovery.problem).what;
        if metrics.is_some() {
            info!("preparing a recovery: {what}");
            if source::is_backfill_order_approximate(admin, target, &recovery.backfill).await? {
                warn!("{APPROXIMATE_ORDER}");
            }
        }
        let (mut options, may_be_partial) =
            (self.driver.options, self.driver.recovers() && repair == SlotRepair::None);
        if may_be_partial {
            options.wait = GAP_WAIT;
        }
        // Patroni does not copy a slot that has the failover flag.
        let had_flag = seen.inspection.coverage.as_ref().and_then(|coverage| coverage.is_failover_slot);
        options.failover &= !self.driver.recovers() || had_flag != Some(false);
        let result = setup::repair(admin, target, &recovery, options, &mut |step| on_progress(&step)).await;
        let is_partial = match result {
            Err(Error::Stop(open)) if may_be_partial && open.reason == Reason::OpenTransactions => {
                warn!(
                    "{}; the committed rows are sent now, and the gap stays open until they have ended",
                    open.what
                );
                setup::repair_in_part(admin, target, &recovery.backfill).await?;
                true
            }
            result => result.map(|()| false)?,
        };
        let Some(metrics) = metrics else { return Ok(Outcome::Done) };
        metrics.count_recovery();
        let inspection = preflight::inspect(admin, target).await?;
        let rows = inspection.backfill().map_or(0, |backfill| backfill.rows);
        warn!(
            rows,
            "recovering automatically because {what}: rows not known to be delivered are sent from the outbox"
        );
        let end = inspection.recoverable_gaps().iter().filter_map(|gap| gap.to).max();
        Ok(end.filter(|_| is_partial).map_or(Outcome::Done, Outcome::Partial))
    }
}
