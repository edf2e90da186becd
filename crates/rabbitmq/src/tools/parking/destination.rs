//! The destination of a resent message.

use std::fmt;

/// Where to resend a parked message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SendBackTo {
    /// To this queue only, through the default exchange.
    Queue(String),
    /// To every queue whose binding to the exchange matches the routing key.
    Exchange {
        /// The exchange's name.
        exchange: String,
        /// The routing key.
        routing_key: String,
    },
}

impl fmt::Display for SendBackTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(queue) => write!(f, "queue {queue:?}"),
            Self::Exchange { exchange, routing_key } => {
                write!(f, "exchange {exchange:?} with routing key {routing_key:?}")
            }
        }
    }
}
