//! Undeliverable events under load and during crashes.

mod acknowledgement;
mod connection_errors;
mod crash_during_retry;
mod under_load;
