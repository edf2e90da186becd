//! Connections to PostgreSQL: connection strings, TLS, login, session settings and error classification.

pub(crate) mod admin;
mod authentication;
pub(crate) mod certificates;
pub(crate) mod channel_binding;
pub mod client;
mod driver;
pub(crate) mod encoding;
pub(crate) mod foreign_code;
mod heartbeat;
pub mod hosts;
mod idle;
mod login;
mod primary_client;
pub mod privileges;
pub mod rehearsal;
pub(crate) mod replication;
pub mod roles;
pub mod server;
pub(crate) mod server_timeouts;
pub(crate) mod session_settings;
pub(crate) mod socket;
pub mod sqlstate;
pub(crate) mod timeline;
pub mod wire;
