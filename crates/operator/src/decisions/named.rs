//! Notices an `--id` or a `--position` to which a decision cannot apply, such as a mistyped one.
//!
//! An event that already has the state that the decision leads to is no error, so a command can be repeated.

use std::process::ExitCode;

use postrider_postgres::RowState::{
    self, Cancelled, Delivered, Discarded, Parked, Released, Scheduled, Waiting,
};
use postrider_postgres::quarantine::CANCELLED;
use postrider_postgres::quarantine::filter::Condition;
use postrider_postgres::quarantine::view::query_quarantine;
use postrider_postgres::sql::quote::comma_list;
use postrider_postgres::{Admin, Error, Filter};
use postrider_relay::OperatorAction;
use postrider_terminal::notice;
use postrider_terminal::table::escape;

/// The states in which `scheduled send` finds or leaves an event.
pub(crate) const SEND: &[RowState] = &[Scheduled, Released, Delivered];
/// The states in which `scheduled cancel` finds or leaves an event.
pub(crate) const CANCEL: &[RowState] = &[Scheduled, Cancelled, Discarded];

/// The states in which a subcommand of `quarantine` finds or leaves an event.
pub(crate) fn states(action: OperatorAction) -> &'static [RowState] {
    match action {
        OperatorAction::Retry => &[Parked, Scheduled, Waiting, Released, Delivered],
        OperatorAction::Park => &[Released, Parked],
        OperatorAction::Discard => &[Parked, Released, Discarded, Cancelled],
    }
}

/// The ids and positions that select no event in the expected states.
pub(crate) struct Unmatched(Vec<String>);

impl Unmatched {
    pub(crate) async fn find(
        admin: &Admin,
        slot: &str,
        filter: &Filter,
        states: &[RowState],
    ) -> Result<Self, Error> {
        let others = Filter { ids: Vec::new(), positions: Vec::new(), ..filter.clone() };
        let ids =
            filter.ids.iter().map(|id| (id.clone(), Filter { ids: vec![id.clone()], ..others.clone() }));
        let positions = filter
            .positions
            .iter()
            .map(|at| (at.to_string(), Filter { positions: vec![*at], ..others.clone() }));
        let mut names = Vec::new();
        for (name, filter) in ids.chain(positions) {
            let mut condition = Condition::of(slot, &filter);
            condition.require(&format!("q.state in ({})", comma_list(states)));
            if !states.contains(&Cancelled) {
                // The row of an event that the application has cancelled stays scheduled until the relay notices.
                condition.require(&format!("q.state <> {Scheduled} or not {CANCELLED}"));
            }
            let statement = format!("select from postrider.quarantine q where {} limit 1", condition.text());
            if query_quarantine(admin, "look for the named events", &statement, &condition).await?.is_empty()
            {
                names.push(name);
            }
        }
        Ok(Self(names))
    }

    /// Prints the names, and turns the command's success into a failure if there are any.
    pub(crate) fn report(&self, code: ExitCode) -> ExitCode {
        if self.0.is_empty() {
            return code;
        }
        notice(&format!(
            "the relay stores no event that this command applies to as {}; see postrider find",
            escape(&self.0.join(", "))
        ));
        if code == ExitCode::SUCCESS { ExitCode::FAILURE } else { code }
    }
}
