//! The event sources. Each presents outbox rows as the same [`postrider_relay::Frame`]s.
//!
//! A relay reads either a replication slot ([`wal`]) or a table that triggers fill ([`polling`]). A [`backfill`]
//! sends the rows that either has missed, and [`failover`] decides whether a slot is still usable after a promotion.

pub(crate) mod backfill;
pub(crate) mod failover;
pub(crate) mod polling;
pub(crate) mod wal;
