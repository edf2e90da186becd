//! The model test; see [`testenv::model`]. `cargo xtask model` runs it for longer, and shrinks failures.

mod extended {
    use anyhow::{Context as _, Result, bail, ensure};
    use testenv::Scope;
    use testenv::model::{Generator, Pairs, Runner};

    /// Each file has a sequence that once failed.
    const SEQUENCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/model/sequences");

    async fn runner() -> Result<Runner> {
        Runner::start(env!("CARGO_BIN_EXE_postrider"), &Scope::shared("model").await?.amqp_url()).await
    }

    #[tokio::test]
    async fn generated_sequences_match_the_model() -> Result<()> {
        let (mut runner, mut generator) = (runner().await?, Generator::new(1, &[]));
        let mut pairs = Pairs::default();
        for _ in 0..3 {
            let sequence = generator.sequence()?;
            if let Some(failure) = runner.run(&sequence).await? {
                bail!("{failure}\n\nTo shrink it, pass it in a file to `cargo xtask model --sequence`.");
            }
            pairs.add(&sequence);
        }
        println!("{pairs}");
        Ok(())
    }

    #[tokio::test]
    async fn recorded_sequences_match_the_model() -> Result<()> {
        let mut runner = runner().await?;
        let mut paths =
            std::fs::read_dir(SEQUENCES)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        paths.sort();
        ensure!(!paths.is_empty(), "find a sequence in {SEQUENCES}");
        for path in paths {
            let name = path.display();
            let sequence = std::fs::read_to_string(&path)?.parse().with_context(|| format!("read {name}"))?;
            if let Some(failure) = runner.run(&sequence).await.with_context(|| format!("run {name}"))? {
                bail!("{name}:\n{failure}");
            }
        }
        Ok(())
    }
}
