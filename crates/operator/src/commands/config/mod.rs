//! `postrider config`: prints an example, a preset, the effective configuration, or a configuration for an existing table.

pub(crate) mod arguments;
mod from_table;

use std::process::ExitCode;

use postrider_config::{Loaded, effective, example, json, preset_documents};
use postrider_terminal::{print, print_json};

use self::arguments::ConfigArgs;

/// Prints the example or a preset.
pub(crate) fn print_template(args: &ConfigArgs) -> anyhow::Result<()> {
    let documents = match &args.preset {
        Some(name) => preset_documents(name)?,
        None => vec![example()],
    };
    if args.output.json {
        return print_json(&json::from_toml(documents.iter().map(String::as_str))?);
    }
    print(&documents.join("\n"))
}

/// Prints the effective configuration, or one for the table of `--from-table`.
pub(crate) async fn config(loaded: &Loaded, args: &ConfigArgs) -> anyhow::Result<ExitCode> {
    match &args.from_table {
        Some(table) => return from_table::from_table(&loaded.config, table, args.output.json).await,
        None if args.output.json => print_json(&json::effective(loaded)?)?,
        None => print(&effective(loaded))?,
    }
    Ok(ExitCode::SUCCESS)
}
