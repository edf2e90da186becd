//! The transactions whose waits are watched, and the rules and heartbeats that judge them.

pub(super) mod connections;
pub(super) mod heartbeats;
pub(super) mod judge;
pub(super) mod loan;
pub(super) mod patrol;
pub(super) mod transaction;
pub(super) mod watch;
