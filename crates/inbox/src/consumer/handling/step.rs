//! What the policy tells the runner.

use super::backoff::Pause;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::status::{NotReady, Problem};

/// What the runner does next with a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Step {
    pub(crate) action: Action,
    /// The time before the action.
    pub(crate) pause: Pause,
    /// Why the loop is not ready meanwhile.
    pub(crate) problem: Option<Problem>,
    /// What the application is told now.
    pub(crate) outcome: Option<Outcome>,
}

#[derive(Clone, Debug, Default)]
pub(crate) enum Action {
    Acknowledge,
    /// Make an attempt after the pause.
    #[default]
    Wait,
    /// Defer the message or settle its retry.
    Store(Option<Failure>),
}

/// Why a message was not handled.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    pub(crate) error: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Failed,
    /// The connection was lost, or dropped at the time limit. An outage can be to blame for that.
    Lost,
    Early,
    Poison,
    BadProperty,
    Crashed,
    Mismatch,
    Redelivered,
}

impl Step {
    pub(crate) fn new(action: Action) -> Self {
        Self { action, ..Self::default() }
    }

    pub(crate) fn acknowledge(outcome: Outcome) -> Self {
        Self::new(Action::Acknowledge).reporting(outcome)
    }

    pub(crate) fn store(cause: Cause, error: &str) -> Self {
        Self::new(Action::Store(Some(Failure { cause, error: error.to_owned() })))
    }

    pub(crate) fn reporting(self, outcome: Outcome) -> Self {
        Self { outcome: Some(outcome), ..self }
    }

    pub(crate) fn not_ready(self, reason: NotReady, detail: &str) -> Self {
        Self { problem: Some(Problem::new(reason, detail)), ..self }
    }
}

impl Action {
    pub(crate) fn after(&self, pause: Pause) -> Step {
        Step { pause, ..Step::new(self.clone()) }
    }

    /// The failure that this action stores.
    pub(crate) fn failure(&self) -> Option<&Failure> {
        if let Self::Store(failure) = self { failure.as_ref() } else { None }
    }
}

impl Cause {
    /// The argument `reason` of `inbox_defer` and `inbox_settle`.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Failed | Self::Lost => "failed",
            Self::Early => "early",
            Self::Poison | Self::BadProperty => "poison",
            Self::Crashed => "crashed",
            Self::Mismatch => "mismatch",
            Self::Redelivered => "redelivered",
        }
    }
}
