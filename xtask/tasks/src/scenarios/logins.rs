//! `cargo xtask logins`: runs the full TLS and authentication matrix and prints a Markdown table.

use std::path::Path;

use anyhow::{Result, ensure};
use testenv::logins::{self, Expected, Row};
use xtask::workspace;

pub(crate) async fn run(root: &Path) -> Result<()> {
    let binary = workspace::build_relay(root)?;
    println!("| side | server | client | expected | found, by the relay and by doctor |");
    println!("| --- | --- | --- | --- | --- |");
    let rows = logins::run(&binary, true, print).await?;
    let failed = rows.iter().filter(|row| row.found.is_err()).count();
    println!("{} passed, {failed} failed", rows.len() - failed);
    ensure!(failed == 0, "log in as expected");
    Ok(())
}

fn print(row: &Row) {
    let expected = match row.expected {
        Expected::Delivers => "delivers",
        Expected::Waits(_) => "is refused, retries",
        Expected::Ends(_) => "is refused, exits",
    };
    let found = match &row.found {
        Ok(found) => found.clone(),
        Err(error) => format!("**FAILED**: {error}"),
    };
    println!(
        "| {} | {} | {} | {expected} | {} |",
        row.side,
        row.server,
        row.client,
        found.replace('|', "\\|")
    );
}
