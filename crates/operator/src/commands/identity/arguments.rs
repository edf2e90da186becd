//! The arguments of `postrider identity`.

use clap::Subcommand;

use crate::arguments::SlotCreation;

#[derive(Debug, Subcommand)]
pub(crate) enum IdentityCommand {
    /// Show the relay's identity, and the brokers to which it may publish
    Show,
    /// Turn a copy of a database into an installation of its own, which sends none of the original's events
    New {
        /// The name of the original's relay (default: `postgres.slot`)
        #[arg(long, value_name = "SLOT")]
        replaces: Option<String>,
        /// Confirm that this database's unsent events will not be delivered
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        creation: SlotCreation,
    },
    /// Continue with the configured broker instead of the recorded ones, after a restore or a move
    Keep {
        /// Confirm that the unsent events belong to the configured broker
        #[arg(long)]
        yes: bool,
    },
    /// Record the configured broker beside the others, such as that of a second site
    Allow {
        /// Confirm that any copy of this database may publish to the configured broker
        #[arg(long)]
        yes: bool,
    },
}
