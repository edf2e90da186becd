//! Promotions, upgrades and lost slots, on private PostgreSQL servers.

mod auto_recovery;
mod cluster;
mod fleet;
mod promotion;
mod standby_settings;
mod upgrade;
