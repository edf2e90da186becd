//! Checks the manual's sample output against what the commands print in the situation that the manual describes.
//!
//! A sample may leave lines out, which it marks with `…`. Numbers, ids, units and alignment are not compared.

use anyhow::{Context as _, Result};
use testenv::relay::Program;
use testenv::{Scope, Source, eventually};

use crate::support::{BINARY, LIMIT, Section, TestEnv, command, expect};

const UNITS: [&str; 9] = ["B", "kB", "KiB", "MiB", "ms", "s", "min", "event", "events"];

/// Reduces a line to the words that are the same in every run.
fn stable_words(line: &str) -> Vec<&str> {
    let words = line.split(|c: char| c.is_whitespace() || "─,;()".contains(c));
    words
        .filter(|word| !(word.is_empty() || word.contains(char::is_numeric) || UNITS.contains(word)))
        .collect()
}

/// Runs the command of the section's `console` block until its output has the block's lines, in their order.
async fn expect_sample(
    env: &TestEnv,
    program: &Program,
    page: &str,
    heading: &str,
    name: &str,
) -> Result<()> {
    let section = Section::find(page, heading)?;
    let blocks = section.code_blocks("console")?;
    let samples = blocks.iter().filter_map(|block| block.strip_prefix("$ postrider ")?.split_once('\n'));
    let sample = samples.into_iter().find(|(arguments, _)| arguments.starts_with(name));
    let (arguments, sample) = sample.with_context(|| format!("find a sample of {name} in {page}"))?;
    let (mut printed, mut missing) = (String::new(), None);
    let matched = eventually(arguments, LIMIT, async || {
        let output = command(program, arguments).await?;
        printed = (output.stdout + &output.stderr).replace(env.name(), "postrider");
        let mut lines = printed.lines().map(stable_words);
        let mut expected = sample.lines().filter(|line| line.trim() != "…");
        missing = expected.find(|line| !lines.any(|words| words == stable_words(line)));
        Ok(missing.is_none().then_some(()))
    });
    matched
        .await
        .with_context(|| format!("update the line {missing:?} in docs/{page}; the output is:\n{printed}"))
}

#[tokio::test]
async fn commands_print_what_the_manual_shows() -> Result<()> {
    let scope = Scope::shared("samples").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Wal).await?).await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        r#"select postrider.emit('order', '42', 'placed', '{}');
           select postrider.emit('order', '42', 'paid', '{}', headers => '{"tags": []}')"#,
    )
    .await?;
    let watching = env.admin.clone().set("http.listen", relay.http_address().await?);
    for (heading, name) in
        [("First steps", "status"), ("First steps", "doctor"), ("An event has not arrived", "find")]
    {
        expect_sample(&env, &watching, "runbook.md", heading, name).await?;
    }
    relay.expect_drain().await?;

    expect(&env.admin, "slot drop --yes", 0).await?;
    env.execute("select postrider.emit('order', n::text, 'placed', '{}') from generate_series(43, 45) n")
        .await?;
    expect_sample(&env, &env.admin, "recovery.md", "Recovering by hand", "recover").await
}
