//! `postrider completions` and `postrider man`: the command line itself, for shells and readers.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use crate::cli::Cli;
use crate::config;
use crate::output::table::say;

/// Prints the script that completes our words in this shell.
pub(crate) fn completions(shell: Shell) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "postrider", &mut script);
    say(&String::from_utf8(script).context("write a script of text")?)?;
    Ok(ExitCode::SUCCESS)
}

/// Writes `postrider.1`, and a page for each command, into a folder.
pub(crate) fn man(folder: &Path) -> anyhow::Result<ExitCode> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    pages(&command, folder)?;
    Ok(ExitCode::SUCCESS)
}

fn pages(command: &Command, folder: &Path) -> anyhow::Result<()> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name()).to_owned();
    let man = Man::new(command.clone()).title(&name).manual("Postrider");
    let mut page = Vec::new();
    man.render(&mut page).context("write a page")?;
    if name == "postrider" {
        more().to_writer(&mut page).context("write a page")?;
    }
    let path = folder.join(format!("{name}.1"));
    let write = || fs::File::create(&path)?.write_all(&page);
    write().with_context(|| format!("write {}", path.display()))?;
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .try_for_each(|command| pages(command, folder))
}

/// What the words do not tell: where the configuration comes from, and how it ends.
fn more() -> Roff {
    let mut page = Roff::new();
    page.control("SH", ["CONFIGURATION"]);
    page.text([roman(
        "The file, then the environment (POSTRIDER_<SECTION>_<KEY>), then --set; the last one counts. postgres.url and \
         rabbitmq.url are enough. `postrider config` prints what holds, `postrider config --example` the defaults.",
    )]);
    for (key, meaning) in config::meanings() {
        page.control("TP", []);
        page.text([bold(key)]);
        page.text([roman(meaning)]);
    }
    page.control("SH", ["EXIT STATUS"]);
    for (code, meaning) in [
        ("0", "Done."),
        ("1", "It failed, or the relay met something that a person must mend: the log names the cure."),
        ("2", "Wrong usage or configuration; nothing was done."),
        ("130", "The relay was told twice to end, and did so at once."),
    ] {
        page.control("TP", []);
        page.text([bold(code)]);
        page.text([roman(meaning)]);
    }
    page
}
