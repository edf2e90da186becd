//! The `postrider` binary: parses the command line, loads the configuration and runs one command.
//!
//! The crate `postrider-service` has the relay itself, and `postrider-operator` has the other commands.

// `println!` and `eprintln!` panic on a closed pipe. Use the functions in `output` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::Parser;
use postrider_operator::cli::{Cli, Command, Consumers};
use postrider_operator::commands;
use postrider_postgres::{Error, Server};
use postrider_service::config::{ConfigError, Loaded, Sources};
use postrider_service::logs::recent::Recent;
use postrider_service::output::report;
use postrider_service::{config, logs, output, run};
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

/// Each event allocates several short strings. With the C library's allocator, that took a third of the CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Both TLS clients use the default provider, so it must be installed before the first connection.
    let ring = postrider_credentials::crypto_provider().install_default();
    assert!(ring.is_ok(), "the provider is installed once");

    start(Cli::parse()).unwrap_or_else(|error| {
        logs::report_failure(&match error.downcast_ref() {
            // A fatal problem already includes its cause and its fix.
            Some(Error::Stop(problem)) => problem.to_string(),
            Some(Error::Standby { .. } | Error::Outage(_)) | None => format!("failed to {error:#}"),
        });
        // Usage and configuration errors exit with 2, all other failures with 1.
        ExitCode::from(if error.is::<ConfigError>() { 2 } else { 1 })
    })
}

fn start(cli: Cli) -> anyhow::Result<ExitCode> {
    cli.color.choose();
    // These commands work without a valid configuration.
    match &cli.command {
        Command::Config { example: true, output, .. } => print_toml(&[config::example()], output.json)?,
        Command::Config { preset: Some(name), output, .. } => {
            print_toml(&config::preset_documents(name)?, output.json)?;
        }
        Command::Completions { shell } => commands::completions(*shell)?,
        Command::Sql { name } => commands::sql(name.as_deref())?,
        Command::Man { folder } => commands::man(folder)?,
        _ => return start_configured(cli),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_toml(documents: &[String], json: bool) -> anyhow::Result<()> {
    if json {
        return output::print_json(&config::json::from_toml(documents.iter().map(String::as_str))?);
    }
    output::print(&documents.join("\n"))
}

fn start_configured(cli: Cli) -> anyhow::Result<ExitCode> {
    let sources = Sources { file: cli.config, variables: std::env::vars_os().collect(), set: cli.set };
    let mut loaded = sources.load()?;
    let recent = logs::init(&loaded.config.log);
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    if loaded.inbox_url.is_some() && !matches!(cli.command, Command::Verify(_)) {
        tracing::warn!(
            "the variable POSTRIDER_INBOX_URL applies only to postrider verify and is ignored; other commands use postgres.url"
        );
    }
    let runtime = runtime_for(&cli.command)?;
    runtime.block_on(commands::use_only_relay(&cli.command, &mut loaded))?;
    let recover = loaded.config.recover;
    let mut result = runtime.block_on(dispatch(cli.command, loaded, recent));
    runtime.block_on(Server::finish_cancel_requests());
    if let Some(Error::Stop(problem)) = result.as_mut().err().and_then(anyhow::Error::downcast_mut) {
        recover.adapt_fix(&mut problem.cure);
    }
    result
}

fn runtime_for(command: &Command) -> std::io::Result<Runtime> {
    if matches!(
        command,
        Command::Replay { .. } | Command::Verify(_) | Command::Consumers(Consumers::Start(_))
    ) {
        // Behind a pooler, a replay prints while a transaction is open. A stopped terminal or a full pipe blocks the main
        // thread, so the connections and their heartbeats run on another.
        return Builder::new_multi_thread().worker_threads(1).enable_all().build();
    }
    // Use one thread, because passing an event between threads costs more than processing it.
    Builder::new_current_thread().enable_all().build()
}

async fn dispatch(command: Command, loaded: Loaded, recent: Recent) -> anyhow::Result<ExitCode> {
    if let Some(age) = command.deletes_older_than() {
        output::notice(&format!("--older-than is {}", config::age::in_words(age)));
    }
    match command {
        Command::Run => Box::pin(run::run(loaded, recent, commands::compare_for_pruning)).await,
        Command::Config { from_table: Some(table), output, .. } => {
            commands::from_table(&loaded.config, &table, output.json).await
        }
        Command::Preview(preview) => commands::preview(&loaded.config, preview).await,
        Command::Config { output, .. } if output.json => {
            output::print_json(&config::json::effective(&loaded)?).map(|()| ExitCode::SUCCESS)
        }
        Command::Config { .. } => output::print(&config::effective(&loaded)).map(|()| ExitCode::SUCCESS),
        Command::Completions { .. } | Command::Man { .. } | Command::Sql { .. } => {
            unreachable!("handled before the configuration is loaded")
        }
        Command::Init(init) => {
            let keys =
                json!({"dry_run": init.dry_run, "source": null, "objects": [], "sent": 0, "quarantined": 0});
            report::run(init.output.json, keys, Box::pin(commands::init(&loaded.config, &init))).await
        }
        Command::Recover { args, output } => {
            let keys = json!({
                "dry_run": args.dry_run, "problem": null, "events": 0, "objects": [], "sent": 0, "quarantined": 0,
                "dismissed": [],
            });
            report::run(output.json, keys, Box::pin(commands::recover(&loaded.config, &args))).await
        }
        Command::Replay { cancel: true, args } => {
            commands::cancel_replays(&loaded.config, args.output.json).await
        }
        Command::Replay { args, .. } => commands::replay(&loaded.config, &args).await,
        Command::Slot(slot) => commands::slot(&loaded.config, &slot).await,
        Command::Quarantine(quarantine) => commands::quarantine(&loaded.config, &quarantine).await,
        Command::Scheduled(scheduled) => commands::scheduled(&loaded.config, &scheduled).await,
        Command::Inbox(inbox) => commands::inbox(&loaded.config, &inbox).await,
        Command::Parked(parked) => commands::parked(&loaded.config, &parked).await,
        Command::Consumers(consumers) => Box::pin(commands::consumers(&loaded.config, &consumers)).await,
        Command::Queue(queue) => commands::queue(&loaded.config, &queue).await,
        Command::Prune(prune) => commands::prune(&loaded.config, &prune).await,
        Command::Find(find) => Box::pin(commands::find(&loaded.config, &find)).await,
        Command::Verify(verify) => Box::pin(commands::verify(&loaded, &verify)).await,
        Command::Erase(erase) => commands::erase(&loaded.config, &erase).await,
        Command::Doctor(doctor) => Box::pin(commands::doctor(&loaded.config, doctor)).await,
        Command::Status(status) if status.live => commands::live(&loaded.config).await,
        Command::Status(status) => commands::status(&loaded.config, status).await,
        Command::Tail(tail) => commands::tail(&loaded.config, &tail).await,
    }
}
