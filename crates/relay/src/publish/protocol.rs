//! The interface to the publisher: windows to publish, their results, and the broker's state.

use std::time::Duration;

use crate::message::Message;

/// Identifies a window. Ids are never reused, so a late result cannot complete another window's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WindowId(pub u64);

/// A batch of messages to publish on one channel.
#[derive(Clone, Debug)]
pub struct Window {
    /// The id to return in the [`PublishResult`].
    pub id: WindowId,
    /// At least one message, in publishing order. The relay keeps its own references, so dropping a window
    /// loses nothing.
    pub messages: Vec<Message>,
    /// The window that this one must not overtake. If the caller can neither publish both on one channel nor tell
    /// that the broker has answered all earlier ones, it must report this one as [`WindowEnd::Disconnected`] without
    /// publishing it.
    pub predecessor: Option<WindowId>,
}

/// The broker's responses to a window so far.
#[derive(Clone, Debug)]
pub struct PublishResult {
    /// The window that was published.
    pub window: WindowId,
    /// One verdict per message, in order, including those of earlier results for this window.
    pub verdicts: Vec<Verdict>,
    /// Why the result is reported now.
    pub end: WindowEnd,
    /// The time from publishing to the last confirm in this result.
    pub took: Duration,
}

/// The broker's response to one message. Only [`Verdict::Confirmed`] means that it was delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message was confirmed and not returned.
    Confirmed,
    /// `basic.nack`, for example because a queue is full or its process died.
    Nacked,
    /// `basic.return`: no queue is bound for the route.
    Returned {
        /// The AMQP reply code; 312 is `NO_ROUTE`.
        code: u16,
    },
    /// No response. [`WindowEnd`] tells whether one can still arrive.
    Unanswered,
}

/// Why a result is reported, and what that means for the unanswered messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowEnd {
    /// Every message has a response.
    Complete,
    /// The window stopped making progress. Its lane is free again, the publisher keeps waiting on the old
    /// channel, and another result will follow.
    Stalled,
    /// The confirm timeout expired. The channel is closed and late confirms are ignored.
    Overdue,
    /// The broker closed the channel because of one of the unanswered messages. Any of the others may or may
    /// not have been delivered.
    ChannelClosed {
        /// The reply code, such as 404.
        code: u16,
        /// The reply text.
        text: String,
    },
    /// The broker closed the connection with a code that a message can cause.
    ConnectionClosed {
        /// The reply code, such as 501.
        code: u16,
        /// The reply text.
        text: String,
    },
    /// The connection was lost for a reason unrelated to the messages, or the window was not sent because it could
    /// have overtaken its predecessor.
    Disconnected,
}

/// The state of the broker connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broker {
    /// Not connected.
    Down,
    /// Connected, but blocked by a resource alarm (`connection.blocked`).
    Blocked,
    /// Connected and accepting messages.
    Ready(BrokerLimits),
}

/// The limits negotiated by `connection.tune`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerLimits {
    /// The maximum frame size in bytes. A message's properties and headers must fit in one frame.
    pub frame_max: u32,
}
