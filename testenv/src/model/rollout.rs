//! Rollouts: sequences in which a tenant's table is added and removed, and deployments stall or go backwards.
//!
//! ```text
//! rollout wal own-route
//! init with-tenant
//! deploy with-tenant
//! standby without-tenant
//! emit-and-delete
//! ```
//!
//! The rule is that each event is delivered to its own destination or covered by a reported gap, from the `init` that adds the
//! table until its last event after the `init` that removes it. [`State`] follows the manual, and says what else must hold.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail};

use crate::source::Source;

/// The number of random steps in a generated rollout.
const STEPS: usize = 16;

/// A version of the relay's configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Config {
    pub(super) has_tenant: bool,
    /// It builds other messages than the first version.
    pub(super) has_other_format: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// `init`, beside whichever relay is running. A deployment need not follow.
    Init(Config),
    /// Replaces the relay without `init`, as in a handover or a rollback.
    Deploy(Config),
    /// Kills the relay beside a standby that has this configuration.
    Standby(Config),
    /// Stops the relay, runs `recover`, and starts a relay.
    Recover(Config),
    Stop,
    /// Kills the relay and drops its slot, or disables its polling triggers.
    LoseSlot,
    /// The tenant writes an event.
    Emit,
    /// The same, but the tenant deletes all its rows, and a vacuum empties the table.
    EmitAndDelete,
}

/// A configuration and the steps that run in it. `Display` and `FromStr` use the same text format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    pub(super) source: Source,
    /// The tenant's table has an entry in `rabbitmq.routes`.
    pub(super) has_own_route: bool,
    /// Every `init` has the option `--existing skip`.
    pub(super) skips_existing: bool,
    pub(super) steps: Vec<Step>,
}

/// What the manual promises after some steps.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct State {
    source: Source,
    /// The configuration of the latest relay.
    pub(super) relay: Config,
    pub(super) is_running: bool,
    pub(super) is_slot_lost: bool,
    /// An `init` has listed the table at some time.
    was_added: bool,
    /// The latest `init` has listed it.
    is_added: bool,
    /// The configuration of an `init` that has added the table, until a relay with the table takes over.
    offer: Option<Config>,
    /// The same for an offer that an `init` has withdrawn while no relay was running.
    has_withdrawn_offer: bool,
    /// The relay reads the table, or will read its current events when it starts.
    pub(super) is_read: bool,
    /// With polling, the table has a working trigger.
    has_trigger: bool,
    /// The relay has passed over the table, or the slot was lost, so a gap is justified.
    pub(super) may_have_gap: bool,
}

impl State {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source,
            relay: Config::default(),
            is_running: true,
            is_slot_lost: false,
            was_added: false,
            is_added: false,
            offer: None,
            has_withdrawn_offer: false,
            is_read: false,
            has_trigger: false,
            may_have_gap: false,
        }
    }

    /// Whether the rule applies to an event that is written now.
    pub(super) fn owes_events(self) -> bool {
        self.is_added || if self.source == Source::Wal { self.is_read } else { self.has_trigger }
    }

    /// Whether `doctor` and `status` must say that the relay does not read the table.
    pub(super) fn is_neglected(self) -> bool {
        self.is_added && !self.is_read
    }

    /// Returns `None` if the step is impossible.
    pub(super) fn after(mut self, step: Step) -> Option<Self> {
        let can_start = |config: Config| {
            let has_table = if self.source == Source::Wal { self.was_added } else { self.has_trigger };
            !self.is_slot_lost && (has_table || !config.has_tenant)
        };
        match step {
            Step::Init(config) => self.init(config),
            Step::Deploy(config) if can_start(config) => self.start(config),
            Step::Standby(config) if can_start(config) && self.is_running => self.start(config),
            Step::Recover(config) if self.was_added => {
                self.is_slot_lost = false;
                self.has_trigger |= config.has_tenant;
                self.start(config);
            }
            Step::Stop if self.is_running => self.is_running = false,
            Step::LoseSlot if !self.is_slot_lost => {
                (self.is_running, self.is_slot_lost, self.has_trigger, self.may_have_gap) =
                    (false, true, false, true);
            }
            Step::Emit | Step::EmitAndDelete if self.was_added => {}
            _ => return None,
        }
        self.may_have_gap |= self.was_added && !self.is_read;
        Some(self)
    }

    fn init(&mut self, config: Config) {
        self.is_slot_lost = false;
        (self.is_added, self.was_added) = (config.has_tenant, self.was_added || config.has_tenant);
        self.has_trigger |= config.has_tenant;
        if !config.has_tenant {
            self.has_withdrawn_offer |= self.offer.take().is_some();
        } else if !self.is_read
            || self.has_withdrawn_offer
            || self.offer.is_some() && !self.has_accepted_offer()
        {
            (self.offer, self.has_withdrawn_offer) = (Some(config), false);
        }
        if self.is_running {
            self.is_read = self.relay_reads();
        } else {
            self.is_read |= config.has_tenant;
        }
    }

    fn start(&mut self, config: Config) {
        (self.relay, self.is_running) = (config, true);
        if config.has_tenant {
            (self.offer, self.has_withdrawn_offer) = (None, false);
        }
        self.is_read = self.relay_reads();
    }

    fn has_accepted_offer(self) -> bool {
        self.offer.is_some_and(|offer| offer.has_other_format == self.relay.has_other_format)
    }

    fn relay_reads(self) -> bool {
        match self.source {
            Source::Wal => self.relay.has_tenant || self.has_accepted_offer(),
            Source::Polling => self.has_trigger,
        }
    }
}

impl Step {
    fn all() -> Vec<Self> {
        let mut steps = vec![Self::Stop, Self::LoseSlot, Self::Emit, Self::EmitAndDelete];
        for has_tenant in [false, true] {
            for has_other_format in [false, true] {
                let config = Config { has_tenant, has_other_format };
                steps.extend(
                    [Self::Init, Self::Deploy, Self::Standby, Self::Recover].map(|step| step(config)),
                );
            }
        }
        steps
    }

    fn weight(self, state: State) -> usize {
        match self {
            Self::Init(config) if !state.was_added => 20 * usize::from(config.has_tenant),
            Self::Emit | Self::EmitAndDelete => 14,
            Self::Stop | Self::LoseSlot => 4,
            Self::Init(config) | Self::Deploy(config) => 6 - 3 * usize::from(config.has_other_format),
            Self::Recover(_) if state.is_slot_lost => 6,
            Self::Standby(_) => 2,
            Self::Recover(_) => 1,
        }
    }
}

impl Rollout {
    /// Draws a rollout. It ends with a recovery, after which every event that still has its row must have arrived.
    pub fn generate(seed: u64, source: Source) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut state, mut steps) = (State::new(source), Vec::new());
        while steps.len() < STEPS {
            let lots = Step::all().into_iter().flat_map(|step| std::iter::repeat_n(step, step.weight(state)));
            let step = random.choice(lots.collect::<Vec<_>>()).expect("some step has a weight");
            if let Some(after) = state.after(step) {
                state = after;
                steps.push(step);
            }
        }
        steps.push(Step::Recover(Config { has_tenant: true, ..state.relay }));
        Self { source, has_own_route: random.u8(..4) > 0, skips_existing: random.bool(), steps }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, config) = match self {
            Self::Init(config) => ("init", config),
            Self::Deploy(config) => ("deploy", config),
            Self::Standby(config) => ("standby", config),
            Self::Recover(config) => ("recover", config),
            Self::Stop => return f.write_str("stop"),
            Self::LoseSlot => return f.write_str("lose-slot"),
            Self::Emit => return f.write_str("emit"),
            Self::EmitAndDelete => return f.write_str("emit-and-delete"),
        };
        let tables = if config.has_tenant { "with-tenant" } else { "without-tenant" };
        write!(f, "{word} {tables}{}", if config.has_other_format { " other-format" } else { "" })
    }
}

impl fmt::Display for Rollout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = if self.has_own_route { " own-route" } else { "" };
        writeln!(
            f,
            "rollout {}{route}{}",
            self.source,
            if self.skips_existing { " skip-existing" } else { "" }
        )?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl FromStr for Rollout {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let words: Vec<_> = lines.next().unwrap_or_default().split(' ').collect();
        let ["rollout", source, options @ ..] = &words[..] else {
            bail!("read the rollout: it must start with `rollout SOURCE`");
        };
        if let Some(option) = options.iter().find(|option| !["own-route", "skip-existing"].contains(option)) {
            bail!("read the rollout: {option:?} is unknown");
        }
        let step = |line: &str| {
            let step = Step::all().into_iter().find(|step| step.to_string() == line);
            step.with_context(|| format!("read the rollout: {line:?} is unknown"))
        };
        Ok(Self {
            source: source.parse()?,
            has_own_route: options.contains(&"own-route"),
            skips_existing: options.contains(&"skip-existing"),
            steps: lines.map(step).collect::<Result<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_rollout_and_its_text_reads_back() {
        let rollout = Rollout::generate(1, Source::Wal);
        assert_eq!(Rollout::generate(1, Source::Wal), rollout);
        assert_eq!(rollout.to_string().parse::<Rollout>().unwrap(), rollout);
    }
}
