//! The running relay's part in marking published rows. The life of a receipt:
//!
//! 1. When a session starts, the [`receipt_writer`] reads the tables' keys for the state machine.
//! 2. The state machine returns the key of each row that it has sent, and later a watermark beyond its event.
//! 3. The [`gate`] holds that watermark back until the writer has stored the key as a *receipt*. If the session ends first, the
//!    event is not acknowledged, and the next session sends it again.
//! 4. The main loop acknowledges the watermark.
//! 5. The [`marker`] runs a pass every few seconds, which marks the rows of acknowledged receipts and deletes those receipts.
//!    It runs a last pass when the relay stops.
//!
//! The SQL is in the `marking` folder of the `postgres` crate. During `init`, the [`route_guard`] comes before the gate.

mod gate;
pub(super) mod marker;
mod pace;
pub(super) mod receipt_writer;
pub(super) mod route_guard;
