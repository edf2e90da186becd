//! Starts a walsender on the slot, with one of pgoutput's two protocols.

use postrider_relay::Lsn;

use crate::connect::replication::ReplicationConnection;
use crate::connect::socket::Socket;
use crate::connect::wire::WireError;
use crate::sql::quote::double_quoted;
use crate::sql::target::RelayTarget;

/// How the server sends a transaction that exceeds `logical_decoding_work_mem`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Protocol 1. The server writes the transaction to disk, and reads it back at its commit.
    AtCommit,
    /// Protocol 2. The server sends the transaction while it is open.
    Streaming {
        /// The memory in which the relay holds the events of open transactions.
        bytes_max: usize,
    },
}

impl Protocol {
    /// The options for `START_REPLICATION`.
    fn options(self) -> &'static str {
        match self {
            Self::AtCommit => "proto_version '1'",
            Self::Streaming { .. } => "proto_version '2', streaming 'on'",
        }
    }
}

/// A server process that has the slot, and has begun to send.
pub(super) struct Walsender {
    pub(super) socket: Socket,
    pub(super) pid: i32,
}

impl Walsender {
    /// Makes the connection send everything after `start` or the slot's position, whichever is higher.
    pub(super) async fn start(
        connection: ReplicationConnection,
        target: &RelayTarget,
        start: Lsn,
        protocol: Protocol,
    ) -> Result<Self, WireError> {
        let pid = connection.pid;
        let socket = connection.start_replication(&start_command(target, start, protocol)).await?;
        Ok(Self { socket, pid })
    }
}

fn start_command(target: &RelayTarget, start: Lsn, protocol: Protocol) -> String {
    // Replication commands have no escape string syntax.
    let publication = double_quoted(target.publication()).replace('\'', "''");
    format!(
        "START_REPLICATION SLOT {} LOGICAL {start} ({}, publication_names '{publication}', messages 'true')",
        double_quoted(target.slot()),
        protocol.options()
    )
}
