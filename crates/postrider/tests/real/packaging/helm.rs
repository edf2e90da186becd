//! The Helm chart, on a real Kubernetes API server without nodes.

mod api_server;
mod extended;
mod pod;
