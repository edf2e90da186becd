//! Integration tests against a real broker. Tests outside `faults` share one.

mod faults;
mod outages;
mod parking;
mod quorum_parking;
mod refill;
mod results;
mod support;
