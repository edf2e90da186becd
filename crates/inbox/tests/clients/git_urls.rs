//! The manual's commands install the committed libraries from a Git URL.

use anyhow::{Context as _, Result};
use testenv::process::Port;
use testenv::{LIMIT, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::conformance::orms::check_example;
use crate::env::{TestEnv, message};
use crate::project::{Example, Language, Project, run};

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const MANUAL: &str = include_str!("../../../../docs/inbox-libraries.md");

/// Makes Git read this checkout whenever it is asked for `$REPOSITORY`.
const USE_CHECKOUT: &str = r#"export REPOSITORY=127.0.0.1/postrider.git REVISION=$(git -C "$CHECKOUT" rev-parse HEAD)
    export GIT_ALLOW_PROTOCOL=file:https CARGO_NET_GIT_FETCH_WITH_CLI=true GIT_CONFIG_COUNT=2
    export GIT_CONFIG_KEY_0="url.file://$CHECKOUT.insteadOf" GIT_CONFIG_VALUE_0="https://$REPOSITORY"
    export GIT_CONFIG_KEY_1="url.file://$CHECKOUT.insteadOf" GIT_CONFIG_VALUE_1="https://${REPOSITORY%.git}""#;

/// Runs `before`, the manual's command for `tool`, and `after` in an empty folder.
async fn install(language: Language, tool: &str, before: &str, after: &str) -> Result<()> {
    let documented = MANUAL.lines().find(|line| line.starts_with(tool) && line.contains("$REPOSITORY"));
    let documented = documented.with_context(|| format!("find the command for {tool} in the manual"))?;
    let project = Project::empty(Some(language), &format!("git-{tool}")).await?;
    let mut script = project.shell(&format!("{USE_CHECKOUT}\n{before}\n{documented}\n{after}"));
    script.env("CHECKOUT", std::fs::canonicalize(CHECKOUT)?);
    run(script).await
}

#[tokio::test]
async fn pip() -> Result<()> {
    // The clone has no symbolic links, like those of Git for Windows.
    let before = "export GIT_CONFIG_COUNT=3 GIT_CONFIG_KEY_2=core.symlinks GIT_CONFIG_VALUE_2=false
        python3 -m venv .venv
        . .venv/bin/activate";
    let after = r#"python -c 'from postrider import consume'
        cmp .venv/lib/*/site-packages/postrider/sql/inbox.sql "$CHECKOUT/sql/inbox.sql""#;
    install(Language::Python, "pip", before, after).await
}

#[tokio::test]
async fn go() -> Result<()> {
    let before = r#"go mod init application
        echo 'package main; import "postrider/inbox"; func main() { inbox.New("worker") }' >main.go"#;
    install(Language::Go, "go", before, "go build").await
}

/// Runs the service and the test of the Rust page. The service must also pass the scenario of the ORMs.
#[tokio::test]
pub(crate) async fn cargo() -> Result<()> {
    let mut project = Project::empty(None, "git-cargo").await?;
    project.example = Example::read("../../docs/inbox-rust.md", "A service")?;
    project.add_files(&project.example)?;
    let env = TestEnv::new().await?;
    env.admin.batch_execute(include_str!("../../../../sql/schema.sql")).await?;

    // The workspace's versions are already downloaded, and a later run reuses their build.
    let prepare = r#"cp "$CHECKOUT/Cargo.lock" .
        mkdir .cargo
        printf 'build.target-dir = "%s"\nprofile.dev = { debug = false, incremental = false }\n' "$BUILD" >.cargo/config.toml"#;
    let mut script = project.shell(&format!("{USE_CHECKOUT}\n{prepare}\n{}", project.example.build));
    script.env("CHECKOUT", std::fs::canonicalize(CHECKOUT)?).env("DATABASE_URL", env.scope.admin_url());
    script.env("BUILD", concat!(env!("CARGO_TARGET_TMPDIR"), "/manual"));
    run(script).await?;
    check_endpoints(&project).await?;

    project.example.run = format!("env LISTEN=127.0.0.1:0 {}", project.example.run);
    // The handler has two statements. The others are BEGIN, the claim, the guard's check, COMMIT and the pool's two pings.
    check_example(&project, 8).await
}

async fn check_endpoints(project: &Project) -> Result<()> {
    let (env, port) = (TestEnv::for_examples(&[]).await?, Port::free()?);
    env.admin.batch_execute(include_str!("../../../../sql/schema.sql")).await?;
    env.execute("grant insert on postrider.outbox to ROLE; grant execute on all functions in schema postrider to ROLE").await?;
    let address = format!("127.0.0.1:{}", port.number());
    let mut command = project.program(&project.example.run);
    command.env("LISTEN", &address);
    let mut service = env.start_example(command, &env.database_url())?;
    env.send([message("E-1")]).await?;
    for (request, body, expected) in [
        ("GET /ready", "", "200 OK"),
        ("GET /metrics", "", r#"postrider_inbox_handled_total{consumer="report-worker",queue="reports"} 1"#),
        ("POST /orders/42", r#"{"total": 1250}"#, "200 OK"),
    ] {
        let head =
            format!("{request} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        eventually(format!("{expected} from {request}"), LIMIT, async || {
            let Ok(mut stream) = TcpStream::connect(&address).await else { return Ok(None) };
            stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            Ok(response.contains(expected).then_some(()))
        })
        .await?;
    }
    let emitted = "select string_agg(routing_key, ' ' order by routing_key) from postrider.emitted()";
    assert_eq!(env.text(emitted).await?, "order.placed report.updated");
    service.stop().await
}
