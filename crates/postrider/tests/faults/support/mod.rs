//! The scenario that every fault test runs, and its helpers.

mod events;
mod options;
mod quarantine;
mod scenario;
mod servers;

pub(crate) use events::TestEvent;
pub(crate) use options::{Options, size};
pub(crate) use scenario::{EXIT_LIMIT, LIMIT, Scenario, run_scenario, survives};
