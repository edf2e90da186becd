//! Argument handling, exit codes and output of the general commands.

mod commands;
mod init;
mod terminal;
mod without_servers;
mod xtask_slot;
