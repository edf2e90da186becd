//! The slot reader: everything between the replication socket and the acknowledgement.
//!
//! A message passes through these stages:
//!
//! | stage | job |
//! | --- | --- |
//! | [`walsender`] | Runs `START_REPLICATION`. |
//! | [`reader`] | Reads the socket with the framing of pgwire-replication, and calls the next two stages. |
//! | [`streamed`] | Holds a large transaction that arrives before its commit. Other messages pass at once. |
//! | [`decode`] | Turns a message into a frame, with the parser of pgwire-replication. |
//! | [`visibility`] | With synchronous replication, waits until other sessions can see the transaction. |
//! | [`read_position`] | Notes how far the stream has been read. |
//! | [`slot_stream`] | Hands the frame to the state machine, which returns a watermark when its events are delivered. |
//! | [`acknowledged`] | Stores the watermark in the database. |
//! | [`status`] | Reports it to the walsender, which advances the slot. |
//!
//! [`receiver`] is the task that runs the stages which use the socket. The rare cases are beside that path:
//!
//! | module | case |
//! | --- | --- |
//! | [`arrivals`], [`watchdog`] | The connection has died silently. |
//! | [`oversized`] | A row is too large to hold in memory. |
//! | [`diagnose`] | The walsender has failed. |
//! | [`unsendable`] | The server cannot send the next transaction. |
//! | `slot_stream::replace_walsender` | The session must continue with the other protocol. |
//! | [`create_slot`], [`progress`] | There is no slot yet. |

pub mod acknowledged;
mod arrivals;
pub(crate) mod create_slot;
mod decode;
pub(crate) mod diagnose;
mod oversized;
pub(crate) mod progress;
mod read_position;
mod reader;
mod receiver;
pub(crate) mod slot_stream;
mod status;
pub(crate) mod streamed;
pub(crate) mod unsendable;
pub(crate) mod visibility;
pub(crate) mod walsender;
pub(crate) mod watchdog;
