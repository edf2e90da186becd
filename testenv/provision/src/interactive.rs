//! Installs missing test dependencies, asking first when run on a terminal.

use std::io::{IsTerminal as _, Write as _, stdin};

use anyhow::{Context as _, Result, ensure};

use crate::{Servers, Tool, advice, cache, permission, temporary};

/// This empty cache records that the user has agreed to downloads. It is in the same temporary directory as the
/// downloads, so xtask asks again after that directory has been emptied.
const AGREED: &str = "postrider-downloads-agreed";

/// Permits downloads without a question if the user has passed `--yes`, has agreed before, or has no terminal.
pub fn assume_downloads(yes: bool) {
    if yes || !stdin().is_terminal() || cache::exists(AGREED) {
        permission::allow_downloads();
    }
}

/// Obtains the consent to download servers and tools. Tests cannot ask when they need one, so a command asks in advance.
pub fn downloads(yes: bool) -> Result<()> {
    assume_downloads(yes);
    if permission::may_download() {
        return Ok(());
    }
    eprintln!(
        "This command downloads the servers and tools that it lacks. They go into {}/postrider-*, ~/.cache/postrider, the \
         checkout and the caches of package managers.",
        temporary::folder().display()
    );
    ensure!(ask("Download?")?, "provide the servers and tools: the download was declined");
    permission::allow_downloads();
    cache::create(AGREED).map(drop)
}

fn server_downloads(yes: bool) -> Result<()> {
    assume_downloads(yes);
    if crate::may_download_servers()? { downloads(yes) } else { Ok(()) }
}

/// Installs PostgreSQL and RabbitMQ if necessary.
pub fn servers(yes: bool) -> Result<Servers> {
    server_downloads(yes)?;
    crate::servers(|lines| consent(lines, yes)).inspect(|&servers| warn_about_compose(servers))
}

/// Installs the servers and the system packages that the second test tier needs.
pub fn servers_and_languages(yes: bool) -> Result<Servers> {
    downloads(yes)?;
    crate::servers_and_languages(|lines| consent(lines, yes)).inspect(|&servers| warn_about_compose(servers))
}

/// Installs the servers, Prometheus and its PostgreSQL exporter.
pub fn servers_and_prometheus(yes: bool) -> Result<()> {
    server_downloads(yes)?;
    crate::servers_and_prometheus(|lines| consent(lines, yes))
}

/// Installs the missing ones of `tools`. It also asks about downloads, because the commands use these tools to fetch packages.
pub fn tools(tools: &[Tool], yes: bool) -> Result<()> {
    downloads(yes)?;
    crate::tools(tools, |lines| consent(lines, yes))
}

fn warn_about_compose(servers: Servers) {
    if servers == Servers::Compose {
        eprintln!(
            "The servers will run in Docker, so tests that need a private server cannot run. To run those too, {}.",
            advice::install_servers()
        );
    }
}

/// Shows the commands and asks for confirmation. Without a terminal, as in CI, the installation proceeds.
fn consent(lines: &[String], yes: bool) -> Result<bool> {
    eprintln!(
        "Some packages are missing. These commands install them. Their services are not started or enabled:"
    );
    for line in lines {
        eprintln!("    {line}");
    }
    if yes {
        return Ok(true);
    }
    if !stdin().is_terminal() {
        eprintln!("stdin is not a terminal, so the installation proceeds without confirmation");
        return Ok(true);
    }
    ask("Install?")
}

fn ask(question: &str) -> Result<bool> {
    eprint!("{question} [y/N] ");
    std::io::stderr().flush().context("ask")?;
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
