//! Failures and limits of the broker.

mod backpressure;
mod close_codes;
mod negotiated_limits;
mod outages;
mod quorum_loss;
mod stalled_routes;
