//! Describes a connection reset in the middle of a frame.

use std::fmt;

use crate::link::frame::{Direction, Frame};

/// Where a link was cut.
#[derive(Clone, Debug)]
pub struct Cut {
    /// The direction of the interrupted frame.
    pub direction: Direction,
    /// The interrupted frame.
    pub frame: Frame,
    /// The number of bytes forwarded, which is at least one and less than the frame size.
    pub passed: usize,
}

impl fmt::Display for Cut {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = match self.direction {
            Direction::ToServer => "server",
            Direction::ToClient => "client",
        };
        write!(
            out,
            "cut after {} of the {} bytes of {} to the {end}",
            self.passed, self.frame.size, self.frame
        )
    }
}
