//! PostgreSQL and RabbitMQ servers for tests, individually or as a pair.

pub(crate) mod addresses;
pub mod compose;
mod database;
pub mod economy;
pub mod pair;
pub mod postgres;
pub mod rabbitmq;
pub(crate) mod roles;
pub mod scope;
pub(crate) mod url;
