//! Checks of the source code and its dependencies that need no servers.

pub(crate) mod audit;
pub(crate) mod fuzz;
pub(crate) mod mutants;
pub(crate) mod semver;
pub(crate) mod tidy;
