//! Why the model does not accept a step.

/// A step that the generator leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::model) enum Refusal {
    /// The step makes no sense in this state, such as starting a relay that is running.
    Impossible,
    /// The step is possible, but the manual allows several results. The text names the case.
    Undetermined(&'static str),
}

pub(super) type Accepted<T = ()> = Result<T, Refusal>;

pub(super) fn possible(condition: bool) -> Accepted {
    if condition { Ok(()) } else { Err(Refusal::Impossible) }
}

/// Refuses the step as the named `case` unless `condition` holds.
pub(super) fn determined(condition: bool, case: &'static str) -> Accepted {
    if condition { Ok(()) } else { Err(Refusal::Undetermined(case)) }
}
