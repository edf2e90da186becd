//! Commands that read or delete rows of the outbox table: backfill, recover, replay and prune.

mod backfill;
mod blind_spots;
mod identity;
mod order;
mod own_poller;
mod prune;
mod prune_history;
mod prune_timers;
mod prune_unsent;
mod recover;
mod replay;
mod replay_filter;
mod restore;
pub(crate) mod scheduled;
mod server_moves;
