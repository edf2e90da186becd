//! Test infrastructure: private PostgreSQL and RabbitMQ servers, fault injection, and a delivery oracle.
//!
//! This crate shares no code with the product. Every server runs in a temporary directory on free loopback ports,
//! and stops when its value is dropped or the owning process exits. Most tests start from [`TestEnv`].
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`install`] | Finds or installs servers and tools, and selects server versions |
//! | [`process`] | Child processes, temporary directories and ports |
//! | [`servers`] | Starts, stops and breaks PostgreSQL and RabbitMQ |
//! | [`mod@link`] | A TCP proxy that injects network faults |
//! | [`network`] | Hosts in network namespaces, which can lose their power or a path |
//! | [`relay`] | Runs the `postrider` binary |
//! | [`writer`], [`consumer`] | Write events and record their deliveries |
//! | [`oracle`] | Compares the deliveries with the committed events |
//! | [`model`] | Compares random sequences of commands and failures with a reference model |
//! | [`tls`], [`logins`] | Certificates and the authentication test matrix |
//! | [`tools`] | Chromium, Prometheus, pgbouncer and Debezium |

pub mod consumer;
mod delivery;
pub mod link;
pub mod logins;
pub mod maintenance;
#[cfg(feature = "model")]
pub mod model;
pub mod network;
pub mod oracle;
pub mod process;
pub mod relay;
pub mod servers;
mod source;
mod test_env;
pub mod tls;
pub mod tools;
mod wait;
pub mod writer;

pub use link::{frame, refusal};
pub use process::worker;
pub use provision as install;
pub use provision::{lack, languages};
pub use servers::postgres::sql;
pub use servers::rabbitmq::{cluster, ctl};
pub use servers::{compose, pair, postgres, rabbitmq, scope};
pub use tls::authority;
pub use tools::{browser, debezium, pooler, prometheus};

pub use browser::Browser;
pub use cluster::Cluster;
pub use ctl::Ctl;
pub use debezium::Debezium;
pub use frame::{Direction, Frame, Protocol};
pub use link::cut::Cut;
pub use link::{ArmedCut, Link};
pub use pair::{Pair, Turn};
pub use pooler::Pooler;
pub use postgres::{Postgres, PostgresOptions, Stop, Tls};
pub use prometheus::Prometheus;
pub use provision::versions::Versions;
pub use rabbitmq::{RabbitMq, RabbitMqOptions};
pub use refusal::Refusal;
pub use scope::Scope;
pub use servers::addresses::Addresses;
pub use servers::roles::Roles;
pub use source::Source;
pub use sql::Sql;
pub use test_env::TestEnv;
pub use tls::Certificates;
pub use tools::exporter::Exporter;
pub use wait::{LIMIT, eventually};
pub use worker::Worker;
