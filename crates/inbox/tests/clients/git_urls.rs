//! The manual's commands install the committed libraries from a Git URL.

use anyhow::{Context as _, Result};

use crate::project::{Language, Project, run};

const MANUAL: &str = include_str!("../../../../docs/inbox-libraries.md");

/// Makes Git read this checkout whenever it is asked for `$REPOSITORY`.
const USE_CHECKOUT: &str = r#"export REPOSITORY=127.0.0.1/postrider.git REVISION=$(git -C "$CHECKOUT" rev-parse HEAD)
    export GIT_ALLOW_PROTOCOL=file:https CARGO_NET_GIT_FETCH_WITH_CLI=true GIT_CONFIG_COUNT=2
    export GIT_CONFIG_KEY_0="url.file://$CHECKOUT.insteadOf" GIT_CONFIG_VALUE_0="https://$REPOSITORY"
    export GIT_CONFIG_KEY_1="url.file://$CHECKOUT.insteadOf" GIT_CONFIG_VALUE_1="https://${REPOSITORY%.git}""#;

/// Runs `before`, the manual's command for `tool`, and `after` in an empty folder.
async fn install(language: Option<Language>, tool: &str, before: &str, after: &str) -> Result<()> {
    let documented = MANUAL.lines().find(|line| line.starts_with(tool) && line.contains("$REPOSITORY"));
    let documented = documented.with_context(|| format!("find the command for {tool} in the manual"))?;
    let project = Project::empty(language, &format!("git-{tool}")).await?;
    let mut script = project.shell(&format!("{USE_CHECKOUT}\n{before}\n{documented}\n{after}"));
    script.env("CHECKOUT", std::fs::canonicalize(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))?);
    run(script).await
}

#[tokio::test]
async fn pip() -> Result<()> {
    let before = "python3 -m venv .venv\n. .venv/bin/activate";
    install(Some(Language::Python), "pip", before, "python -c 'from postrider import consume'").await
}

#[tokio::test]
async fn go() -> Result<()> {
    let before = r#"go mod init application
        echo 'package main; import "postrider/inbox"; func main() { inbox.New("worker") }' >main.go"#;
    install(Some(Language::Go), "go", before, "go build").await
}

/// Compiling the crate would build all of its dependencies again, so this only resolves them.
#[tokio::test]
async fn cargo() -> Result<()> {
    let after = "cargo tree --depth 2 | grep postrider-credentials";
    install(None, "cargo", "cargo init --vcs none", after).await
}
