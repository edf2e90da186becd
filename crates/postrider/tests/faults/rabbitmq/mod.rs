//! Failures and limits of the broker.

mod backpressure;
mod negotiated_limits;
mod outages;
mod quorum_loss;
mod stalled_routes;
