//! Installs missing test dependencies, asking first when run on a terminal.

use std::io::{IsTerminal as _, Write as _, stdin};

use anyhow::{Context as _, Result};

use crate::{Servers, Tool, advice};

/// Installs PostgreSQL and RabbitMQ if necessary.
pub fn servers(yes: bool) -> Result<Servers> {
    crate::servers(|lines| consent(lines, yes)).inspect(|&servers| warn_about_compose(servers))
}

/// Installs the servers and the system packages that the second test tier needs.
pub fn servers_and_languages(yes: bool) -> Result<Servers> {
    crate::servers_and_languages(|lines| consent(lines, yes)).inspect(|&servers| warn_about_compose(servers))
}

/// Installs the servers, Prometheus and its PostgreSQL exporter.
pub fn servers_and_prometheus(yes: bool) -> Result<()> {
    crate::servers_and_prometheus(|lines| consent(lines, yes))
}

/// Installs the missing ones of `tools`.
pub fn tools(tools: &[Tool], yes: bool) -> Result<()> {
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
    eprint!("Install? [y/N] ");
    std::io::stderr().flush().context("ask")?;
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
