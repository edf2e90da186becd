//! Decides, without I/O, what a start does with a queue, or why it refuses.

/// Why a queue is filled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Purpose {
    /// It gets the past of the patterns that are not bound yet.
    #[default]
    History,
    /// It gets all owed events again.
    Restore,
    /// It gets them again, and the inbox forgets them first.
    Rebuild,
}

/// What the broker has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueState {
    Missing,
    Idle,
    Consumed,
}

/// How many of the section's patterns this relay has bound to the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bound {
    Never,
    Partly,
    /// `has_history` says that one of them is owed all retained events.
    All {
        has_history: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) purpose: Purpose,
    /// The value of `--existing-queue`.
    pub(super) accepts_queue: bool,
    /// The purpose of a start that has not finished.
    pub(super) unfinished: Option<Purpose>,
    pub(super) queue: QueueState,
    pub(super) bound: Bound,
    /// The section has a change that only `consumers apply` can make.
    pub(super) needs_apply: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    AlreadyStarted,
    Fill(Steps),
}

/// How the queue is prepared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// It starts anew, so that even the patterns that were bound get all retained events.
    pub(super) is_new: bool,
    /// The patterns may be bound, and must be unbound first.
    pub(super) unbinds: bool,
    /// It may have messages that would overtake their place in the history, and they can be taken out.
    pub(super) clears: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// A start with another purpose has to finish first, because it may have taken messages out of the queue.
    Unfinished(Purpose),
    /// Somebody else has created the queue, and may have bound it.
    ForeignQueue,
    /// All patterns were bound without their past.
    AlreadyLive,
    /// There is a pattern whose events cannot be sent again, because it has never been bound.
    NotStarted,
    NeedsApply,
    Consumed,
}

pub(super) fn decide(facts: Facts) -> Result<Decision, Refusal> {
    let Facts { purpose, accepts_queue, unfinished, queue, bound, needs_apply } = facts;
    if let Some(other) = unfinished.filter(|other| *other != purpose) {
        return Err(Refusal::Unfinished(other));
    }
    let (is_repeated, is_history) = (unfinished.is_some(), purpose == Purpose::History);
    let is_new = is_history && queue == QueueState::Missing;
    // A new queue is unbound too, because the exchange of deleted partitions keeps its bindings.
    let again = Decision::Fill(Steps { is_new, unbinds: true, clears: queue == QueueState::Idle });
    match (queue, bound) {
        _ if is_new => Ok(again),
        _ if needs_apply => Err(Refusal::NeedsApply),
        (QueueState::Consumed, _) if !is_history => Err(Refusal::Consumed),
        // An attempt may have recorded its end, and left only its claim.
        (_, Bound::All { has_history: true }) if is_history => Ok(Decision::AlreadyStarted),
        _ if is_repeated => Ok(again),
        (_, Bound::All { .. }) if !is_history => Ok(again),
        _ if !is_history => Err(Refusal::NotStarted),
        (_, Bound::Never) if !accepts_queue => Err(Refusal::ForeignQueue),
        (_, Bound::Never | Bound::Partly) => Ok(Decision::Fill(Steps::default())),
        (_, Bound::All { .. }) => Err(Refusal::AlreadyLive),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PURPOSES: [Purpose; 3] = [Purpose::History, Purpose::Restore, Purpose::Rebuild];

    fn all_facts() -> Vec<Facts> {
        let bounds = [
            Bound::Never,
            Bound::Partly,
            Bound::All { has_history: false },
            Bound::All { has_history: true },
        ];
        let mut all = Vec::new();
        for purpose in PURPOSES {
            for unfinished in PURPOSES.map(Some).into_iter().chain([None]) {
                for queue in [QueueState::Missing, QueueState::Idle, QueueState::Consumed] {
                    for bound in bounds {
                        all.extend([false, true].map(|accepts_queue| Facts {
                            purpose,
                            accepts_queue,
                            unfinished,
                            queue,
                            bound,
                            needs_apply: false,
                        }));
                    }
                }
            }
        }
        all
    }

    #[test]
    fn events_are_sent_again_only_to_an_unbound_queue_without_older_copies() {
        for facts in all_facts().into_iter().filter(|facts| facts.purpose != Purpose::History) {
            let expected = Decision::Fill(Steps {
                is_new: false,
                unbinds: true,
                clears: facts.queue != QueueState::Missing,
            });
            assert!(
                !decide(facts).is_ok_and(|found| found != expected || facts.queue == QueueState::Consumed),
                "{facts:?}"
            );
        }
    }

    #[test]
    fn a_first_history_takes_nothing_from_a_queue_that_exists() {
        for facts in all_facts() {
            if facts.purpose == Purpose::History
                && facts.unfinished.is_none()
                && facts.queue != QueueState::Missing
            {
                let takes = matches!(decide(facts), Ok(Decision::Fill(steps)) if steps != Steps::default());
                assert!(!takes, "{facts:?}");
            }
        }
    }

    #[test]
    fn an_interrupted_start_is_finished_by_the_same_command_and_by_no_other() {
        for facts in all_facts().into_iter().filter(|facts| facts.queue != QueueState::Consumed) {
            if let Some(unfinished) = facts.unfinished {
                let repeats = matches!(
                    decide(facts),
                    Ok(Decision::AlreadyStarted | Decision::Fill(Steps { unbinds: true, .. }))
                );
                assert_eq!(repeats, unfinished == facts.purpose, "{facts:?}");
            }
        }
    }
}
