//! Relays on hosts of their own, which lose their power or a network path.
//!
//! The relays have the default timeouts, so the cases mostly wait. Each test therefore runs several of them at once. They
//! print the times for the table in `docs/high-availability.md`.

mod doctor;
mod healthy;
mod locks;
mod site;
mod takeover;
