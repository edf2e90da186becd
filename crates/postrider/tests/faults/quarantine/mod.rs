//! Undeliverable events under load and during crashes.

mod acknowledgement;
mod auto_retry;
mod connection_errors;
mod crash_during_retry;
mod under_load;
