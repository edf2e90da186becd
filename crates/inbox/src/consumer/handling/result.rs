//! What an attempt or a step tells the policy.

use crate::consumer::errors::{BoxError, Crowded, describe};
use crate::consumer::outcome::Outcome;

/// How an attempt or a step has ended. A text describes the error.
#[derive(Debug)]
pub(crate) enum StepResult {
    /// The message was handled, or is a duplicate or stale. Storing can also find the last two.
    Settled(Outcome),

    // An attempt has ended before the handler.
    /// A lower sequence number is missing.
    Early,
    /// The id was handled with another body.
    Mismatch,
    /// The id, the sequence number or the stored form is unusable.
    Invalid(String),
    /// A property is not valid UTF-8, or a header is nested too deeply.
    BadProperty(String),
    /// The aggregate has deferred messages.
    Behind,
    /// The message has been delivered so often that a few more crashes would make the broker drop it.
    Worn,
    /// A process died while this handler and others were running.
    Suspect,
    /// Crashes have used up the attempts.
    Crashed(String),
    /// Another transaction holds the message or its aggregate.
    Contended,

    // An attempt was rolled back.
    /// The handler failed, and another attempt may succeed.
    Failed { error: String, is_unique_violation: bool },
    /// The handler has given up or ended the transaction.
    Poison { error: String, is_unique_violation: bool },
    /// A serialization failure or a deadlock occurred.
    Conflict(String),
    /// The handler lost its connection.
    Lost(String),
    /// The handler, or the rollback after its failure, has exceeded its time limit.
    TimedOut(String),
    /// A shutdown has ended a retry.
    Interrupted,

    // Storing has ended.
    /// The message is completed, so there is nothing to store.
    Handled,
    /// The message is deferred, and will be tried again.
    Retrying,
    /// The message is deferred behind another.
    Blocked,
    /// The message is deferred, and waits for an operator.
    Stopped,
    /// The deferred messages are at their limit.
    Full,
    /// Nothing was stored, because the aggregate is catching up and will soon have no deferred messages.
    Hold,
    /// Another transaction has locked the aggregate.
    Locked(String),

    /// An attempt or a step could not use the database.
    Outage(String),
    /// There was no free connection, although the database is answering other transactions.
    Crowded(String),
}

impl StepResult {
    /// The result of an attempt or a step that could not use the database.
    pub(crate) fn unavailable(error: &BoxError) -> Self {
        let text = describe(&**error);
        if error.is::<Crowded>() { Self::Crowded(text) } else { Self::Outage(text) }
    }
}
