//! The arguments of `postrider config`.

use clap::Args;

use crate::arguments::Output;

#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    /// Print a commented configuration file with the default values
    #[arg(long)]
    pub(crate) example: bool,
    /// Print the settings that a preset applies
    #[arg(long, value_name = "NAME", conflicts_with = "example")]
    pub(crate) preset: Option<String>,
    /// Inspect an existing table and print a configuration for it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["example", "preset"])]
    pub(crate) from_table: Option<postrider_postgres::TableName>,
    /// Check the configuration without opening its password files, certificates and keys
    #[arg(long, conflicts_with_all = ["example", "preset", "from_table"])]
    pub(crate) without_secrets: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

impl ConfigArgs {
    /// Whether the output is independent of the configuration, which then need not be valid.
    pub(crate) fn prints_template(&self) -> bool {
        self.example || self.preset.is_some()
    }
}
