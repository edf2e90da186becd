//! Makes sure that the messages of the outbox tables will say what the application has meant.

use postrider_postgres::{Admin, Error, Reason, RelayTarget, findings, setup};
use postrider_terminal::notice;

use super::summary::Summary;

/// Fails if a table that is new to the relay is ambiguous.
pub(super) async fn refuse_ambiguous(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let mut problems = findings::new_ambiguities(admin, target).await?;
    let Some(last) = problems.pop() else { return Ok(()) };
    for problem in problems {
        notice(&problem.to_string());
    }
    Err(last.into())
}

/// Delivery does not depend on a guard, so a role that may not create one can still set up or upgrade the relay. An
/// upgrade also continues beside a long transaction that has written an event.
pub(super) async fn install_guards(
    admin: &Admin,
    target: &RelayTarget,
    is_new: bool,
    summary: &mut Summary,
) -> anyhow::Result<()> {
    for step in setup::guard::plan(admin, target).await? {
        match setup::guard::install(admin, &step).await {
            Ok(progress) => summary.add(progress),
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights => notice(&format!(
                "the {} was not created, so a transaction can change an event after inserting it, and consumers get \
                 the old content; run this as the table's owner, with USAGE on the schema postrider:\n{};",
                step.object, step.sql
            )),
            Err(error) if error.is_conflict() && !is_new => notice(&format!(
                "the {} was not created, because the table is busy; repeat postrider init later",
                step.object
            )),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
