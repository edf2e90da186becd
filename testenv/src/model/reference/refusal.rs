//! Why the model does not accept a step.

/// A step that the generator leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) enum Refusal {
    /// The step makes no sense in this state, such as starting a relay that is running.
    Impossible,
    /// The step is possible, but the manual does not give its result, or the test could not observe it. The text names
    /// the case. A race is no reason for this: its outcomes are enumerated with [`super::choices::Choices`].
    Undetermined(&'static str),
}

/// Enumerating the outcomes of a race among hundreds of events would take too long.
pub(super) const TOO_MANY_OUTCOMES: &str = "a race with too many outcomes to enumerate";

pub(super) type Accepted<T = ()> = Result<T, Refusal>;

pub(super) fn possible(condition: bool) -> Accepted {
    if condition { Ok(()) } else { Err(Refusal::Impossible) }
}

/// Refuses the step as the named `case` unless `condition` holds.
pub(super) fn determined(condition: bool, case: &'static str) -> Accepted {
    if condition { Ok(()) } else { Err(Refusal::Undetermined(case)) }
}
