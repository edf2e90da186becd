//! `cargo xtask model`: runs seeded sequences of commands and failures, and compares each step with the reference
//! model in [`testenv::model`].

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use testenv::model::{Failure, Generator, Joining, Pairs, Races, Rollout, Runner, Sequence};
use testenv::{RabbitMq, RabbitMqOptions, Source};
use xtask::cli::ModelArgs;
use xtask::workspace;

/// The folder of the sequences that the second tier repeats.
const SEQUENCES: &str = "crates/postrider/tests/real/model/sequences";

/// How long a variant of a failing sequence may wait for a step's result.
const SHRINK_PATIENCE: Duration = Duration::from_secs(10);

pub(crate) async fn run(root: &Path, arguments: ModelArgs) -> Result<()> {
    let binary = match &arguments.binary {
        Some(path) => path.canonicalize().with_context(|| format!("find {}", path.display()))?,
        None => workspace::build_relay(root)?,
    };
    let plugins = vec!["rabbitmq_consistent_hash_exchange"];
    let broker = RabbitMq::start(RabbitMqOptions { plugins, ..RabbitMqOptions::default() }).await?;
    let start = async || {
        let mut runner = Runner::start(&binary, &broker.guest_url()).await?;
        runner.patience = Duration::from_secs(arguments.patience);
        anyhow::Ok(runner)
    };
    let failures = if arguments.sequence.is_empty() {
        explore(try_join_all((0..arguments.jobs).map(|_| start())).await?, &arguments).await?
    } else {
        repeat(&mut start().await?, &arguments).await?
    };
    ensure!(
        failures == 0,
        "match the model in {failures} of the sequences; save a sequence in {SEQUENCES} to keep it as a test"
    );
    Ok(())
}

/// Runs generated sequences, each followed by a rollout and a joining, and returns how many have failed.
async fn explore(runners: Vec<Runner>, arguments: &ModelArgs) -> Result<usize> {
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));
    println!("model: seed {seed}, {} minutes", arguments.minutes);
    let generator = RefCell::new(Generator::new(seed, &arguments.without));
    let (pairs, sequences, failures) = (RefCell::new(Pairs::default()), Cell::new(0_u64), Cell::new(0));
    let (began, limit) = (Instant::now(), Duration::from_secs(60 * arguments.minutes));
    // A sequence spends much of its time waiting for due times, so the runners share one thread.
    let work = async |mut runner: Runner| {
        while began.elapsed() < limit && (failures.get() == 0 || arguments.keep_going) {
            let sequence = generator.borrow_mut().sequence()?;
            let number = sequences.get() + 1;
            sequences.set(number);
            let setup = sequence.to_string().lines().next().unwrap_or_default().to_owned();
            println!("{:7.1} s  {:>3}  {setup}", began.elapsed().as_secs_f64(), sequences.get());
            let failure = runner.run(&sequence).await?;
            pairs.borrow_mut().add(failure.as_ref().map_or(&sequence, |failure| &failure.sequence));
            if let Some(failure) = failure {
                failures.set(failures.get() + 1);
                report(&mut runner, failure, arguments).await?;
            }
            let source = if number % 3 == 0 { Source::Polling } else { Source::Wal };
            if !roll_out(&mut runner, &Rollout::generate(seed.wrapping_add(number), source)).await {
                failures.set(failures.get() + 1);
            }
            if let Err(error) = runner.join(&Joining::generate(seed.wrapping_add(number))).await {
                println!("\nfailed to {error:#}\n");
                failures.set(failures.get() + 1);
            }
        }
        anyhow::Ok(runner.races)
    };
    let mut races = Races::default();
    for other in try_join_all(runners.into_iter().map(work)).await? {
        races.add(&other);
    }
    let (pairs, sequences, failures) = (pairs.into_inner(), sequences.get(), failures.get());
    println!("{pairs}\n{races}\nSteps that were left out because the model cannot check them:");
    for (case, steps) in generator.borrow().undetermined() {
        println!("{steps:>9}  {case}");
    }
    println!(
        "{failures} of {sequences} sequences and as many rollouts and joinings failed with --seed {seed}"
    );
    Ok(failures)
}

/// Runs the sequences in the given files, and returns how many have failed.
async fn repeat(runner: &mut Runner, arguments: &ModelArgs) -> Result<usize> {
    let mut failures = 0;
    for path in &arguments.sequence {
        println!("{}", path.display());
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        if text.lines().any(|line| line.starts_with("rollout ")) {
            if roll_out(runner, &text.parse()?).await {
                continue;
            }
        } else {
            match runner.run(&text.parse::<Sequence>()?).await {
                Ok(None) => continue,
                Ok(Some(failure)) => report(runner, failure, arguments).await?,
                Err(error) if arguments.keep_going => println!("failed to {error:#}"),
                Err(error) => return Err(error),
            }
        }
        failures += 1;
        if !arguments.keep_going {
            break;
        }
    }
    println!("{}", runner.races);
    Ok(failures)
}

/// Returns whether the rollout has passed.
async fn roll_out(runner: &mut Runner, rollout: &Rollout) -> bool {
    runner
        .roll_out(rollout)
        .await
        .inspect_err(|error| println!("\nThis rollout fails:\n\n{error:#}\n"))
        .is_ok()
}

async fn report(runner: &mut Runner, failure: Failure, arguments: &ModelArgs) -> Result<()> {
    println!("\nThis sequence fails:\n\n{failure}\n");
    if arguments.shrink > 0 {
        let shrunk =
            runner.shrink(failure, SHRINK_PATIENCE, Duration::from_secs(60 * arguments.shrink)).await?;
        println!("It shrinks to:\n\n{shrunk}\n");
    }
    Ok(())
}
