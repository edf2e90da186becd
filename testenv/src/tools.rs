//! Third-party programs that the second test tier and the benchmarks run next to the relay.

pub mod browser;
pub mod debezium;
pub mod etcd;
pub(crate) mod exporter;
pub mod pgpool;
pub mod pooler;
pub mod prometheus;
