//! The model test: runs sequences of commands and failures against the real binary, and compares the result of each
//! step with a reference model.
//!
//! The model checks four rules:
//!
//! 1. An event that was discarded, erased or cancelled is not published by a restart, a recovery or a restore, and one
//!    that is stored is not stored again.
//! 2. A command affects exactly what it selected, and its exit code and counts are true.
//! 3. A blocked aggregate or route delays only itself.
//! 4. A row is marked or deleted as published if, and only if, its event was delivered or given up.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `step` | The configurations and steps, and the text format of a [`Sequence`] |
//! | `lifecycle`, `reference` | The model |
//! | `generate`, `pairs` | Chooses and simplifies sequences, and counts the [`Pairs`] of steps that they cover |
//! | `rollout` | The steps and the model of a [`Rollout`], in which outbox tables come and go |
//! | `joining` | A [`Joining`], in which a consumer starts with the history, and the sections are then edited, under traffic |
//! | `driver` | Performs the steps and compares the system with the model |

mod driver;
mod generate;
mod joining;
mod lifecycle;
mod pairs;
mod reference;
mod rollout;
mod step;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};

use self::driver::{Clusters, Driver, JoiningDriver, RolloutDriver};
use self::reference::{Model, Wait};
use self::step::{Shape, Step};
use crate::LIMIT;

pub use generate::Generator;
pub use joining::edits::Edits;
pub use joining::{Disturbance, Joining};
pub use pairs::Pairs;
pub use rollout::Rollout;
pub use step::Sequence;

/// The delay of scheduled events that do not fall due during their sequence.
const NEVER: Duration = Duration::from_hours(24);

/// A difference between the system and the model.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The sequence up to the step that failed.
    pub sequence: Sequence,
    /// What the system did instead.
    pub difference: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nAfter the last step, {}", self.sequence, self.difference)
    }
}

/// How the steps with several outcomes have ended.
#[derive(Clone, Debug, Default)]
pub struct Races {
    /// For each kind of step, how many had several outcomes, and how many of those did not have the first.
    steps: BTreeMap<&'static str, [u64; 2]>,
    /// The steps that the outcome of an earlier one has ruled out.
    skipped: u64,
}

impl Races {
    /// Adds the counts of another runner.
    pub fn add(&mut self, other: &Self) {
        for (kind, [all, others]) in &other.steps {
            let counts = self.steps.entry(kind).or_default();
            *counts = [counts[0] + all, counts[1] + others];
        }
        self.skipped += other.skipped;
    }
}

impl fmt::Display for Races {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Steps with several outcomes, and how many of them did not end in the model's first:")?;
        for (kind, [all, others]) in &self.steps {
            writeln!(f, "{all:>9} {others:>5}  {kind}")?;
        }
        write!(f, "{} steps were skipped because of the outcome of an earlier one", self.skipped)
    }
}

/// How a run of a sequence has ended.
enum Outcome {
    Passed,
    Failed(Failure),
    /// Events fell due before their `fall-due` step, so the result of the step with this index proves nothing.
    TooSlow(usize),
}

/// Runs sequences against one binary, on private PostgreSQL clusters.
#[derive(Debug)]
pub struct Runner {
    binary: PathBuf,
    amqp_url: String,
    clusters: Clusters,
    /// How long the system may take to do what the model has done. Only a failing step waits that long.
    pub patience: Duration,
    /// The time that is reserved for each step between the scheduling of an event and its due time.
    step_time: Duration,
    /// Whether a sequence ends with runs of `postrider verify` and `postrider consumers start`.
    pub verifies: bool,
    /// The races of all sequences so far.
    pub races: Races,
}

impl Runner {
    /// Starts PostgreSQL. The broker at `amqp_url` may be shared, because the runner uses unique names.
    pub async fn start(binary: impl AsRef<Path>, amqp_url: &str) -> Result<Self> {
        Ok(Self {
            binary: binary.as_ref().to_owned(),
            amqp_url: amqp_url.to_owned(),
            clusters: Clusters::start().await?,
            patience: LIMIT,
            step_time: Duration::from_secs(2),
            verifies: true,
            races: Races::default(),
        })
    }

    /// Runs a sequence. An error means that it could not be set up, or that the model refuses one of its steps.
    /// After a step with several outcomes, a step that the model refuses is skipped instead.
    ///
    /// Scheduled events fall due by the real clock. If the steps before their `fall-due` step take too long, the run
    /// proves nothing and is repeated with a later due time.
    pub async fn run(&mut self, sequence: &Sequence) -> Result<Option<Failure>> {
        let mut step_time = self.step_time;
        loop {
            let last = match self.attempt(sequence, step_time).await? {
                Outcome::Passed => return Ok(None),
                Outcome::Failed(failure) => return Ok(Some(failure)),
                Outcome::TooSlow(last) => last,
            };
            // A step that fails is slow too. Without the later steps, nothing falls due while it runs.
            let prefix = Sequence { setup: sequence.setup.clone(), steps: sequence.steps[..=last].to_vec() };
            if let Outcome::Failed(failure) = self.attempt(&prefix, step_time).await? {
                return Ok(Some(failure));
            }
            step_time *= 2;
        }
    }

    /// Runs a rollout. If a step fails, the error has the steps up to that one.
    pub async fn roll_out(&mut self, rollout: &Rollout) -> Result<()> {
        let mut driver =
            RolloutDriver::start(&self.clusters, &self.amqp_url, &self.binary, rollout, self.patience)
                .await?;
        let mut state = rollout::State::new(rollout.source);
        for (at, &step) in rollout.steps.iter().enumerate() {
            let after = state
                .after(step)
                .with_context(|| format!("apply step {} to the model: it refuses `{step}`", at + 1))?;
            driver.step(step, state, after).await.with_context(|| {
                format!(
                    "{}\nAfter the last step",
                    Rollout { steps: rollout.steps[..=at].to_vec(), ..*rollout }
                )
            })?;
            state = after;
        }
        driver.finish().await
    }

    /// Runs a joining.
    pub async fn join(&mut self, joining: &Joining) -> Result<()> {
        let run = async {
            let driver =
                JoiningDriver::start(&self.clusters, &self.amqp_url, &self.binary, joining, self.patience)
                    .await?;
            Box::pin(driver.run()).await
        };
        run.await.with_context(|| format!("run {joining}"))
    }

    /// Removes steps and settings for as long as the last step still fails, or until `limit` has passed.
    ///
    /// Variants run with the shorter `patience`. The result has failed with the runner's own.
    pub async fn shrink(&mut self, failure: Failure, patience: Duration, limit: Duration) -> Result<Failure> {
        let (end, full) = (Instant::now() + limit, self.patience);
        self.patience = patience.min(full);
        let (mut shortest, mut tried) = (failure.sequence.clone(), Vec::new());
        while Instant::now() < end
            && let Some(variant) =
                generate::simpler(&shortest).into_iter().find(|variant| !tried.contains(variant))
        {
            if let Some(failure) = self.run(&variant).await? {
                shortest = failure.sequence;
            }
            tried.push(variant);
        }
        self.patience = full;
        Ok(if shortest == failure.sequence { failure } else { self.run(&shortest).await?.unwrap_or(failure) })
    }

    async fn attempt(&mut self, sequence: &Sequence, step_time: Duration) -> Result<Outcome> {
        let Sequence { setup, steps } = sequence;
        let model = Model::new(setup.clone());
        let driver =
            Driver::start(&mut self.clusters, &self.amqp_url, &self.binary, &model, self.patience).await;
        let mut driver = driver.with_context(|| format!("prepare `{setup}`"))?;
        let (mut outcome, mut due) = (Outcome::Passed, None);
        // The system may be in any of these states. There are several if no command shows how a race has ended.
        let (mut models, mut has_raced) = (vec![model], false);
        for (at, &step) in steps.iter().enumerate() {
            let Some((outcomes, wait)) = outcomes(&models, step) else {
                ensure!(has_raced, "apply step {} to the model: it refuses `{step}`", at + 1);
                self.races.skipped += 1;
                if step.reaches_due_time() && due.is_some() {
                    // The events would fall due during a later step, without the model's knowledge.
                    self.races.skipped += (steps.len() - at - 1) as u64;
                    break;
                }
                continue;
            };
            if due.is_none() && matches!(step, Step::Emit(Shape::Later | Shape::Timer, ..)) {
                let distance = steps[at..].iter().position(|later| later.reaches_due_time());
                let delay = distance.map_or(NEVER, |distance| {
                    step_time.saturating_mul(distance.try_into().unwrap_or(u32::MAX))
                });
                due = Some(SystemTime::now() + delay);
            }
            let time = due.unwrap_or_else(SystemTime::now);
            let first = (outcomes.len() > models.len()).then(|| outcomes[0].clone());
            let result = driver.step(step, outcomes, wait, time).await;
            due = due.filter(|_| !step.reaches_due_time());
            if due.is_some_and(|due| due <= SystemTime::now()) {
                outcome = Outcome::TooSlow(at);
                break;
            }
            models = match result {
                Ok(models) => models,
                Err(error) => {
                    let sequence = Sequence { setup: setup.clone(), steps: steps[..=at].to_vec() };
                    outcome = Outcome::Failed(Failure {
                        sequence,
                        difference: format!("{error:#}{}", driver.logs()),
                    });
                    break;
                }
            };
            if let Some(first) = first {
                let [all, others] = self.races.steps.entry(step.kind()).or_default();
                (*all, *others, has_raced) = (*all + 1, *others + u64::from(models[0] != first), true);
            }
        }
        // After a race, events may fall due without a step.
        if self.verifies
            && matches!(outcome, Outcome::Passed)
            && (due.is_none() || !has_raced)
            && let Err(error) = Box::pin(async {
                driver.verify(&models[0]).await?;
                driver.start_consumer(&models[0], &self.amqp_url).await
            })
            .await
        {
            outcome =
                Outcome::Failed(Failure { sequence: sequence.clone(), difference: format!("{error:#}") });
        }
        driver.finish().await?;
        Ok(outcome)
    }
}

/// The outcomes of `step` in any of `models`, and how long its command waits. `None` means that the step is refused.
fn outcomes(models: &[Model], step: Step) -> Option<(Vec<Model>, Wait)> {
    let mut all = Vec::new();
    for model in models {
        for outcome in model.outcomes(step).ok()? {
            if !all.contains(&outcome) {
                all.push(outcome);
            }
        }
    }
    let wait = Wait::common(&all).ok()?;
    Some((all, wait))
}
