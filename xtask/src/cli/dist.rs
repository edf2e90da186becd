//! The arguments of the release build.

use std::path::PathBuf;

/// The arguments of `cargo xtask dist`.
#[derive(clap::Args)]
pub struct DistArgs {
    /// Output directory; other files in it are kept [default: dist in Cargo's target directory]
    #[arg(long, value_name = "FOLDER")]
    pub out: Option<PathBuf>,
    /// Build only this part
    #[arg(long, value_name = "PART")]
    pub only: Option<Part>,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// A group of release files.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The binary, its Debian package and its bill of materials
    Relay,
    /// The inbox libraries and the Helm chart
    Libraries,
}
