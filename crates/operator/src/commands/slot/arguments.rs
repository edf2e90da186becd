//! The arguments of `postrider slot`.

use clap::Subcommand;
use postrider_postgres::AdvanceTo;

use crate::arguments::{Output, SlotCreation};

#[derive(Debug, Subcommand)]
pub(crate) enum SlotCommand {
    /// List the replication slots of the server
    List(Output),
    /// Create a slot and record its identity for the relay
    Create {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        #[command(flatten)]
        creation: SlotCreation,
        #[command(flatten)]
        output: Output,
    },
    /// Accept an existing slot after an upgrade, a restore or a manual change
    Adopt {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that the slot should be used as it is
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Drop a slot, including the events it has not delivered
    Drop {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that undelivered events may be lost
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Move a slot forward, skipping the events before the new position
    Advance {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// An LSN such as 0/16B3748, or `end` for the current end of the WAL
        #[arg(long, value_name = "LSN|end", value_parser = advance_to)]
        to: AdvanceTo,
        /// Confirm that the skipped events will not be delivered
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Delete the record and the stored events of a dropped slot, so that prune stops keeping rows for it
    Forget {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that the events it has not delivered will not be recovered
        #[arg(long)]
        yes: bool,
    },
}

/// Parses the argument of `slot advance --to`.
fn advance_to(text: &str) -> Result<AdvanceTo, postrider_relay::LsnError> {
    if text == "end" { Ok(AdvanceTo::End) } else { text.parse().map(AdvanceTo::Lsn) }
}
