//! The model test; see [`testenv::model`]. `cargo xtask model` runs it for longer, and shrinks failures.

mod extended {
    use std::cell::RefCell;

    use anyhow::{Context as _, Result, bail, ensure};
    use testenv::model::{Disturbance, Edits, Generator, Joining, Pairs, Rollout, Runner};
    use testenv::{RabbitMq, RabbitMqOptions, Scope, Source};

    /// Each file has a sequence that once failed.
    const SEQUENCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/model/sequences");
    const ROLLOUTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/model/rollouts");

    async fn runner() -> Result<Runner> {
        Runner::start(env!("CARGO_BIN_EXE_postrider"), &Scope::shared("model").await?.amqp_url()).await
    }

    /// The sequences that CI runs. The weekly tier runs the others.
    const IN_CI: [&str; 4] = [
        "cancel-unread-timer.txt",
        "decide-during-traffic.txt",
        "erase-spilled-event.txt",
        "mark-changed-row-is-kept.txt",
    ];

    async fn run_generated(count: usize) -> Result<()> {
        let (mut runner, mut generator) = (runner().await?, Generator::new(1, &[]));
        let mut pairs = Pairs::default();
        for _ in 0..count {
            let sequence = generator.sequence()?;
            if let Some(failure) = runner.run(&sequence).await? {
                bail!("{failure}\n\nTo shrink it, pass it in a file to `cargo xtask model --sequence`.");
            }
            pairs.add(&sequence);
        }
        println!("{pairs}");
        Ok(())
    }

    async fn run_recorded(in_ci: bool) -> Result<()> {
        run_named(|name| IN_CI.contains(&name) == in_ci, !in_ci).await
    }

    async fn run_named(is_chosen: impl Fn(&str) -> bool, verifies: bool) -> Result<()> {
        let mut runner = runner().await?;
        runner.verifies = verifies;
        let mut names = std::fs::read_dir(SEQUENCES)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<Result<Vec<_>>>()?;
        names.retain(|name| is_chosen(name));
        names.sort();
        ensure!(!names.is_empty(), "find a sequence in {SEQUENCES}");
        for name in names {
            let text = std::fs::read_to_string(format!("{SEQUENCES}/{name}"))?;
            let sequence = text.parse().with_context(|| format!("read {name}"))?;
            if let Some(failure) = runner.run(&sequence).await.with_context(|| format!("run {name}"))? {
                bail!("{name}:\n{failure}");
            }
        }
        Ok(())
    }

    async fn roll_out_generated(seeds: std::ops::Range<u64>) -> Result<()> {
        let mut runner = runner().await?;
        for seed in seeds {
            let source = if seed % 3 == 0 { Source::Polling } else { Source::Wal };
            runner.roll_out(&Rollout::generate(seed, source)).await?;
        }
        Ok(())
    }

    /// Runs two joinings at a time, because each mostly waits, and reports all that fail.
    async fn join(joinings: impl IntoIterator<Item = Joining>) -> Result<()> {
        let plugins = vec!["rabbitmq_consistent_hash_exchange"];
        let broker = RabbitMq::start(RabbitMqOptions { plugins, ..RabbitMqOptions::default() }).await?;
        let joinings = RefCell::new(joinings.into_iter());
        let next = || joinings.borrow_mut().next();
        let work = async || {
            let mut runner = Runner::start(env!("CARGO_BIN_EXE_postrider"), &broker.guest_url()).await?;
            let mut failures = Vec::new();
            while let Some(joining) = next() {
                failures
                    .extend(runner.join(&joining).await.err().map(|error| format!("failed to {error:#}")));
            }
            anyhow::Ok(failures)
        };
        let (first, second) = tokio::try_join!(Box::pin(work()), Box::pin(work()))?;
        let failures = [first, second].concat();
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }

    /// Together, the two seeds give every kind of edit.
    #[tokio::test]
    async fn consumers_are_started_and_edited_under_traffic() -> Result<()> {
        use Disturbance::{Kill, Takeover, TakeoverInPause};
        join([
            Joining {
                source: Source::Wal,
                has_partitions: true,
                disturbances: vec![Takeover, Kill],
                edits: Edits::generate(36, 7),
            },
            Joining {
                source: Source::Polling,
                has_partitions: false,
                disturbances: vec![Takeover, TakeoverInPause],
                edits: Edits::generate(278, 7),
            },
        ])
        .await
    }

    #[tokio::test]
    async fn more_consumers_are_started_and_edited() -> Result<()> {
        join((0..2).map(Joining::generate)).await
    }

    #[tokio::test]
    async fn more_new_consumers_get_the_history_first() -> Result<()> {
        join((2..8).map(|seed| Joining { edits: Edits::generate(seed, 3), ..Joining::generate(seed) })).await
    }

    #[tokio::test]
    async fn generated_rollouts_lose_no_event() -> Result<()> {
        roll_out_generated(0..2).await
    }

    #[tokio::test]
    async fn more_generated_rollouts_lose_no_event() -> Result<()> {
        roll_out_generated(2..14).await
    }

    #[tokio::test]
    async fn recorded_rollouts_lose_no_event() -> Result<()> {
        let mut runner = runner().await?;
        for entry in std::fs::read_dir(ROLLOUTS)? {
            runner.roll_out(&std::fs::read_to_string(entry?.path())?.parse()?).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_generated_sequence_matches_the_model() -> Result<()> {
        run_generated(1).await
    }

    #[tokio::test]
    async fn more_generated_sequences_match_the_model() -> Result<()> {
        run_generated(3).await
    }

    #[tokio::test]
    async fn recorded_sequences_match_the_model() -> Result<()> {
        run_recorded(true).await
    }

    #[tokio::test]
    async fn unsent_rows_and_corrections_match_the_model() -> Result<()> {
        run_named(|name| name.starts_with("prune-") || name.starts_with("correct-"), false).await
    }

    #[tokio::test]
    async fn more_recorded_sequences_match_the_model() -> Result<()> {
        run_recorded(false).await
    }
}
