//! Tests of the client libraries in `clients/`, on RabbitMQ 4.

mod adapters;
mod alerts;
mod conformance;
mod env;
mod frameworks;
mod git_urls;
mod loops;
mod modes;
mod neighbour;
mod newest;
mod packages;
mod project;
mod released_manual;
mod remote_service;
mod rust_driver;
mod rust_log;
mod testing;
mod text_parameters;
mod traffic;
