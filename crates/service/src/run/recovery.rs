//! Connecting to a slot and recovering it, for the relay and for every command that moves, adopts or drops one.
//!
//! [`plan::next_step`] makes all decisions and performs no I/O. [`drive`] is the only loop: it inspects, decides and
//! performs one step. Each step is stored in the database and a gap is closed last, so any process can continue after a
//! crash. [`driver`] connects the loop to PostgreSQL.

pub mod driver;
pub mod facts;
pub mod named_slot;
pub mod plan;

use postrider_postgres::{Error, Reason};
use tracing::warn;

use facts::Facts;
use plan::{Known, Outcome, Policy, Step, next_step};

/// The longest recovery takes seven steps. More mean that someone else keeps changing the database.
const STEPS_MAX: usize = 20;

/// What the loop inspects and changes.
pub(crate) trait Database {
    async fn observe(&mut self) -> Result<Facts, Error>;

    /// Performs a step that is not final, on the basis of the latest observation.
    async fn perform(&mut self, step: Step) -> Result<Outcome, Error>;
}

/// Performs steps until one is [final](Step::is_final), and returns that.
///
/// If an automatic recovery meets a problem that needs an operator, the problem is only logged. The relay then behaves as
/// it does without `recover.auto`.
pub(crate) async fn drive(
    database: &mut impl Database,
    known: &mut Known,
    policy: Policy,
) -> Result<Step, Error> {
    known.start_attempt();
    for _ in 0..STEPS_MAX {
        let facts = database.observe().await?;
        let step = next_step(&facts, known, policy);
        if step.is_final() {
            known.note(step, Outcome::Done, &facts);
            return Ok(step);
        }
        let outcome = match database.perform(step).await {
            Err(Error::Stop(problem)) if known.may_recover(policy, facts.at) => {
                if problem.reason == Reason::OpenTransactions {
                    return Err(Error::Outage(format!("{}: {}", problem.what, problem.why).into()));
                }
                warn!("automatic recovery failed: {problem}");
                Outcome::Failed
            }
            outcome => outcome?,
        };
        known.note(step, outcome, &facts);
    }
    Err(Error::Outage("prepare the slot: it keeps changing".into()))
}
