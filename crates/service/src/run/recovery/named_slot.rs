//! Runs the loop for `slot drop` and `slot advance`, which need neither the schema nor a relay's configuration.

use postrider_config::Config;
use postrider_postgres::{Admin, AdvanceTo, Error, setup};

use super::driver::blocked_relay;
use super::facts::Facts;
use super::plan::{Known, Outcome, Policy, Step, wanted_step};
use super::{Database, drive};

/// The slot on the command line, or else the configured one.
pub struct NamedSlot<'a> {
    admin: &'a Admin,
    /// The name of the slot.
    pub name: &'a str,
    is_named: bool,
    /// The slot as it was first observed.
    pub found: Option<postrider_postgres::Slot>,
    /// Where [`Step::AdvanceSlot`] is to move it, and afterwards where it is.
    pub position: AdvanceTo,
}

impl<'a> NamedSlot<'a> {
    /// Selects the slot `name`, or else the configured one.
    pub fn new(admin: &'a Admin, name: Option<&'a str>, config: &'a Config) -> Self {
        Self {
            admin,
            name: name.unwrap_or(&config.postgres.slot),
            is_named: name.is_some(),
            found: None,
            position: AdvanceTo::End,
        }
    }

    /// Runs the loop if `confirmed`, and otherwise only returns the step that the policy calls for.
    pub async fn run(&mut self, policy: Policy, confirmed: bool) -> Result<Step, Error> {
        let mut known = Known::default();
        if confirmed {
            drive(self, &mut known, policy).await
        } else {
            Ok(wanted_step(&self.observe().await?, &known, policy))
        }
    }
}

impl Database for NamedSlot<'_> {
    async fn observe(&mut self) -> Result<Facts, Error> {
        let slot = setup::slot_list(self.admin).await?.into_iter().find(|slot| slot.name == self.name);
        let mut facts = Facts::of_listed(slot.as_ref(), self.is_named);
        facts.holder = facts.holder.or(blocked_relay(self.admin, self.name).await?);
        self.found = self.found.take().or(slot);
        Ok(facts)
    }

    async fn perform(&mut self, step: Step) -> Result<Outcome, Error> {
        match step {
            Step::DropSlot => drop(setup::slot_drop(self.admin, self.name).await?),
            Step::AdvanceSlot => {
                self.position =
                    AdvanceTo::Lsn(setup::slot_advance(self.admin, self.name, self.position).await?);
            }
            _ => unreachable!("{step:?} is final or needs a relay's configuration"),
        }
        Ok(Outcome::Done)
    }
}
