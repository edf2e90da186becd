//! Simulates a broker that closes the connection because of one message.
//!
//! Earlier messages reach the real broker, but the client may not receive their confirms. The refused message
//! and everything after it are discarded.

use std::fmt;
use std::sync::{Arc, Mutex};

use crate::link::frame::Frame;

/// An active rule created by [`crate::Link::close_over`]. Dropping it removes the rule.
#[derive(Debug)]
pub struct Refusal(Rule);

/// The rule shared by all connections of a proxy.
pub(crate) type Rule = Arc<Mutex<Option<CloseRule>>>;

/// Which messages are refused, and how.
pub(crate) struct CloseRule {
    routing_key: String,
    code: u16,
    count: usize,
}

impl Refusal {
    pub(crate) fn begin(rule: &Rule, routing_key: &str, code: u16) -> Self {
        let active = CloseRule { routing_key: routing_key.to_owned(), code, count: 0 };
        *rule.lock().expect("the lock is not poisoned") = Some(active);
        Self(Arc::clone(rule))
    }

    /// How many connections it has closed.
    pub fn count(&self) -> usize {
        self.0.lock().expect("the lock is not poisoned").as_ref().map_or(0, |active| active.count)
    }
}

impl Drop for Refusal {
    fn drop(&mut self) {
        *self.0.lock().expect("the lock is not poisoned") = None;
    }
}

impl fmt::Debug for CloseRule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { routing_key, code, count } = self;
        write!(out, "{code} for {routing_key:?}, {count} times so far")
    }
}

/// Returns the close code if `frame` matches the rule.
pub(crate) fn code(rule: &Rule, frame: &Frame) -> Option<u16> {
    let mut rule = rule.lock().expect("the lock is not poisoned");
    let active = rule.as_mut().filter(|active| frame.routing_key() == Some(active.routing_key.as_bytes()))?;
    active.count += 1;
    Some(active.code)
}

/// The frame of `connection.close` for a `basic.publish` (AMQP 0-9-1, sections 1.4.2.8 and 2.3.5).
pub(crate) fn connection_close(code: u16) -> Vec<u8> {
    const TEXT: &[u8] = b"REFUSED - a test asks";
    let [ten, fifty, sixty, forty] = [10u16, 50, 60, 40].map(u16::to_be_bytes);
    let length = [u8::try_from(TEXT.len()).expect("a short text")];
    let payload = [&ten[..], &fifty, &code.to_be_bytes(), &length, TEXT, &sixty, &forty].concat();
    let size = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    [&[1, 0, 0][..], &size, &payload, &[0xCE]].concat()
}
