//! Decides from a consumer's figures what is wrong with it, and which command comes next. The thresholds are those of the alerts.

use postrider_relay::ShellCommand;

use super::{Figures, Inbox, Queue, Watched};

const WAIT_MAX_S: u64 = 900;
const OVERDUE_MAX_S: u64 = 600;

impl Watched {
    /// Sets `problems` and `next` from the other fields. The command is that of the most urgent problem.
    #[must_use]
    pub fn judged(self) -> Self {
        let command = |program| ShellCommand::new(program).option("--consumer", &self.name).to_string();
        let (list, doctor) = (command("postrider inbox list"), "postrider doctor".to_owned());
        let mut found = Vec::new();
        if self.queue == Queue::Missing {
            found.push(("Its queue does not exist.".to_owned(), doctor.clone()));
        }
        let mut routine = None;
        match &self.inbox {
            Inbox::None => {}
            Inbox::Unreadable { .. } => found.push(("Its inbox cannot be read.".to_owned(), doctor)),
            Inbox::Readable(figures) => {
                found.extend(inbox_problems(figures).map(|problem| (problem.to_owned(), list.clone())));
                routine = (figures.deferred.messages > 0).then_some(list);
            }
        }
        if let Some(hold) = &self.hold {
            found.push((format!("It holds pruning back, because it {hold}."), command("postrider verify")));
        }
        let next = found.first().map(|(_, command)| command.clone()).or(routine);
        Self { problems: found.into_iter().map(|(problem, _)| problem).collect(), next, ..self }
    }
}

fn inbox_problems(figures: &Figures) -> impl Iterator<Item = &'static str> {
    let has_stopped = figures.stopped.messages > 0;
    let is_nearly_full = figures.limit.is_some_and(|limit| {
        figures.deferred.messages > limit.messages / 2 || figures.deferred_bytes > limit.bytes / 2
    });
    [
        (has_stopped, "Stopped messages wait for an operator."),
        (is_nearly_full, "It has used more than half of its room for deferred messages."),
        (
            !has_stopped && figures.oldest_s > Some(WAIT_MAX_S),
            "A message has been deferred for over 15 minutes.",
        ),
        (figures.overdue_s > Some(OVERDUE_MAX_S), "A retry is over 10 minutes late."),
        (figures.failed.messages > 0, "Some messages are counted as failed."),
        (
            figures.longest_attempt_s > Some(WAIT_MAX_S),
            "A handler in its database has run for over 15 minutes.",
        ),
    ]
    .into_iter()
    .filter_map(|(applies, problem)| applies.then_some(problem))
}
