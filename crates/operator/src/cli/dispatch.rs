//! Loads the configuration, and runs the command.

use std::process::ExitCode;

use clap::CommandFactory as _;
use postrider_config::age::in_words;
use postrider_config::{Loaded, Sources};
use postrider_postgres::Server;
use postrider_service::logs::recent::Recent;
use postrider_service::{logs, run};
use postrider_terminal::notice;
use tokio::runtime::{Builder, Runtime};

use super::comparison::compare;
use super::relay_choice::use_only_relay;
use super::{Cli, Command};
use crate::commands::consumers::arguments::Consumers;
use crate::commands::{
    completions, config, consumers, doctor, erase, find, identity, inbox, init, man, parked, preview, prune,
    quarantine, queue, recover, replay, scheduled, slot, sql, status, tail, verify,
};

/// Runs the command of a parsed command line.
pub fn start(cli: Cli) -> anyhow::Result<ExitCode> {
    cli.color.choose();
    // These commands work without a valid configuration.
    match &cli.command {
        Command::Config(args) if args.prints_template() => config::print_template(args)?,
        Command::Completions { shell } => completions::completions(Cli::command(), *shell)?,
        Command::Sql { name } => sql::sql(name.as_deref())?,
        Command::Man { folder } => man::man(Cli::command(), folder)?,
        _ => return start_configured(cli),
    }
    Ok(ExitCode::SUCCESS)
}

fn start_configured(cli: Cli) -> anyhow::Result<ExitCode> {
    let sources = Sources { file: cli.config, variables: std::env::vars_os().collect(), set: cli.set };
    let mut loaded = match &cli.command {
        Command::Config(args) if args.without_secrets => sources.load_without_secrets()?,
        _ => sources.load()?,
    };
    loaded.config.runs_relay = matches!(cli.command, Command::Run);
    loaded.config.accepted_differences = cli.accept_difference;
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
    let result = runtime.block_on(async {
        let is_chosen = use_only_relay(&cli.command, &mut loaded).await;
        let compared = Box::pin(compare(&cli.command, &loaded.config, is_chosen)).await;
        match (compared, cli.command) {
            (Ok(()), command) => Box::pin(dispatch(command, loaded, recent)).await,
            (Err(error), Command::Recover(args)) => recover::with_report(&args, async { Err(error) }).await,
            (Err(error), _) => Err(error),
        }
    });
    runtime.block_on(Server::finish_cancel_requests());
    result
}

fn runtime_for(command: &Command) -> std::io::Result<Runtime> {
    if matches!(command, Command::Replay(_) | Command::Verify(_) | Command::Consumers(Consumers::Start(_))) {
        // Behind a pooler, a replay prints while a transaction is open. A stopped terminal or a full pipe blocks the main
        // thread, so the connections and their heartbeats run on another.
        return Builder::new_multi_thread().worker_threads(1).enable_all().build();
    }
    // Use one thread, because passing an event between threads costs more than processing it.
    Builder::new_current_thread().enable_all().build()
}

async fn dispatch(command: Command, loaded: Loaded, recent: Recent) -> anyhow::Result<ExitCode> {
    if let Some(age) = command.deletes_older_than() {
        notice(&format!("--older-than is {}", in_words(age)));
    }
    let config = &loaded.config;
    match command {
        Command::Run => Box::pin(run::run(loaded, recent)).await,
        Command::Completions { .. } | Command::Man { .. } | Command::Sql { .. } => {
            unreachable!("handled before the configuration is loaded")
        }
        Command::Config(args) => config::config(&loaded, &args).await,
        Command::Consumers(args) => Box::pin(consumers::consumers(config, &args)).await,
        Command::Doctor(args) => Box::pin(doctor::doctor(config, args)).await,
        Command::Erase(args) => erase::erase(config, &args).await,
        Command::Find(args) => Box::pin(find::find(config, &args)).await,
        Command::Identity(args) => {
            let set_up =
                async |source, creation| init::set_up_without_old_rows(config, source, creation).await;
            Box::pin(identity::identity(config, &args, set_up)).await
        }
        Command::Inbox(args) => inbox::inbox(config, &args).await,
        Command::Init(args) => init::init(config, &args).await,
        Command::Parked(args) => parked::parked(config, &args).await,
        Command::Preview(args) => preview::preview(config, args).await,
        Command::Prune(args) => prune::prune(config, &args).await,
        Command::Quarantine(args) => quarantine::quarantine(config, &args).await,
        Command::Queue(args) => queue::queue(config, &args).await,
        Command::Recover(args) => recover::recover(config, &args).await,
        Command::Replay(args) => replay::replay(config, &args).await,
        Command::Scheduled(args) => scheduled::scheduled(config, &args).await,
        Command::Slot(args) => slot::slot(config, &args).await,
        Command::Status(args) => Box::pin(status::status(config, args)).await,
        Command::Tail(args) => tail::tail(config, &args).await,
        Command::Verify(args) => Box::pin(verify::verify(&loaded, &args)).await,
    }
}
