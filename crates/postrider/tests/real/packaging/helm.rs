//! The Helm chart, on a real Kubernetes API server without nodes, and the pods of the chart and the kustomization.

mod api_server;
mod extended;
mod pod;
mod rollout;
