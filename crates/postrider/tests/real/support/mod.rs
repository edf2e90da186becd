//! Fixtures and helpers shared by the tests of this binary.

mod docs;
mod dump;
mod env;
mod fatal_error;
pub(crate) mod languages;
mod process;
mod quarantine;

pub(crate) use docs::Section;
pub(crate) use env::{TestEnv, with_shared_broker};
pub(crate) use fatal_error::{expect_fatal_error, wait_blocking_error, wait_fatal_error};
pub(crate) use process::{
    BINARY, LIMIT, MARKER, RelayProcess, SECRETS, assert_no_secrets, command, expect, observe_for,
};
pub(crate) use quarantine::{Row, count_states, states};
