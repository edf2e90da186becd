//! Commands that read or delete rows of the outbox table: backfill, recover, replay and prune.

mod backfill;
mod order;
mod own_poller;
mod prune;
mod recover;
mod replay;
mod replay_filter;
mod server_moves;
