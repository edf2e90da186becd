//! Promotions, upgrades and lost slots, on private PostgreSQL servers.

mod addresses;
mod auto_recovery;
mod cluster;
mod copies;
mod fleet;
mod healthy_slots;
mod healthy_starts;
mod missing_snapshot;
mod promotion;
mod resume;
mod standby_settings;
mod synchronous;
mod undecodable;
mod upgrade;
mod visibility;
