//! `postrider man`: generates the man pages.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use postrider_config as config;

/// Writes `postrider.1`, and a page for each command, into a folder.
pub(crate) fn man(command: Command, folder: &Path) -> anyhow::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    write_pages(&command, folder)
}

fn write_pages(command: &Command, folder: &Path) -> anyhow::Result<()> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name()).to_owned();
    let man = Man::new(command.clone()).title(&name).manual("Postrider");
    let mut page = Vec::new();
    man.render(&mut page).context("write a page")?;
    if name == "postrider" {
        extra_sections().to_writer(&mut page).context("write a page")?;
    }
    let path = folder.join(format!("{name}.1"));
    fs::write(&path, page).with_context(|| format!("write {}", path.display()))?;
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .try_for_each(|command| write_pages(command, folder))
}

/// Builds the CONFIGURATION and EXIT STATUS sections, which clap does not generate.
fn extra_sections() -> Roff {
    let mut page = Roff::new();
    page.control("SH", ["CONFIGURATION"]);
    page.text([roman(
        "Settings are read from the configuration file, the environment (POSTRIDER_<SECTION>_<KEY>) and \
         --set. Later sources override earlier ones. Only postgres.url and rabbitmq.url are required. \
         `postrider config` prints the effective values and `postrider config --example` the defaults.",
    )]);
    for (key, description) in config::descriptions() {
        page.control("TP", []);
        page.text([bold(key)]);
        page.text([roman(description)]);
    }
    page.control("SH", ["EXIT STATUS"]);
    for (code, description) in [
        ("0", "Success."),
        ("1", "The command failed, or the relay stopped on a problem that an operator must fix."),
        ("2", "Invalid arguments or configuration. Nothing was changed."),
        ("130", "The relay received a second signal during shutdown, or parked was interrupted."),
    ] {
        page.control("TP", []);
        page.text([bold(code)]);
        page.text([roman(description)]);
    }
    page
}
