//! A mark is planted in every secret, payload and header; then everything that is printed, logged or shown is searched.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use testenv::relay::Program;

use crate::support::{LIMIT, TestEnv};

/// Part of everything that nobody may see.
const MARK: &str = "c4nary";
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// What libraries log is asked for as well.
const LIBRARIES: &str = "lapin=trace,lapin::returned_messages=trace,amq_protocol=trace,tokio_postgres=trace,\
                         pgwire_replication=trace,async_rs=trace,hyper=trace,rustls=trace,axum=trace,h2=trace";
/// `/events` would not end; it is a page of its own tests.
const PAGES: [&str; 7] = ["/", "/livez", "/readyz", "/readyz?standby=ok", "/metrics", "/status", "/nowhere"];
const COMMANDS: [&str; 22] = [
    "config",
    "config --example",
    "doctor",
    "doctor --json",
    "status",
    "status --json",
    "slot list",
    "slot list --json",
    "slot advance --to end",
    "slot drop",
    "quarantine list",
    "quarantine list --json",
    "quarantine retry --all --no-wait",
    "quarantine discard --all",
    "replay --all --dry-run",
    "recover --dry-run",
    "prune --older-than 7d --dry-run",
    "init --dry-run",
    "inbox list",
    "parked list --queue nobody",
    "--help",
    "--version",
];

/// What was searched so far.
#[derive(Default)]
struct Search {
    outputs: usize,
    bytes: usize,
}

impl Search {
    /// The mark stands nowhere: not as it is, and not as bytes are printed.
    fn look(&mut self, what: &str, text: &str) {
        let lower = text.to_lowercase();
        let hex: Vec<String> = MARK.bytes().map(|byte| format!("{byte:02x}")).collect();
        let list: Vec<String> = MARK.bytes().map(|byte| byte.to_string()).collect();
        for form in [MARK.to_owned(), hex.concat(), list.join(", "), list.join(",")] {
            assert!(!lower.contains(&form), "{what} shows a secret: {text}");
        }
        self.outputs += 1;
        self.bytes += text.len();
    }

    /// Runs a command; whatever comes of it is clean.
    async fn command(&mut self, program: &Program, words: &str) -> Result<()> {
        let output = program.output(&words.split(' ').collect::<Vec<_>>()).await?;
        ensure!(output.code.is_some_and(|code| code != 101), "run {words} without a panic: {output}");
        self.look(words, &output.stdout);
        self.look(words, &output.stderr);
        Ok(())
    }
}

/// Files with secrets, gone with the value.
struct Files(PathBuf);

impl Files {
    fn new(env: &TestEnv) -> Result<Self> {
        let folder = std::env::temp_dir().join(env.rig.scope.named("files"));
        std::fs::create_dir(&folder).context("make a folder")?;
        Ok(Self(folder))
    }

    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.0.join(name);
        std::fs::write(&path, text).context("write a file")?;
        Ok(path.display().to_string())
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The relay with logins of this test's own, by URLs and by files.
async fn programs(env: &TestEnv, files: &Files) -> Result<[Program; 2]> {
    let (role, user) = (env.rig.scope.named("role"), env.rig.scope.named("user"));
    let attributes =
        "login replication password 'c4nary-postgres' in role postrider_relay, postrider_operator";
    env.execute(&format!("create role {role} {attributes}")).await?;
    let ctl = env.rig.scope.ctl();
    ctl.add_user(&user, "c4nary-rabbitmq").await?;
    ctl.set_permissions("/", &user, [".*", ".*", ".*"]).await?;
    let (postgres, rabbitmq) = (
        env.rig.scope.postgres_url(&role, "c4nary-postgres"),
        env.rig.scope.amqp_url_for(&user, "c4nary-rabbitmq"),
    );
    let base = env
        .rig
        .program
        .clone()
        .set("rabbitmq.management_url", "http://a:c4nary-management@127.0.0.1:1")
        .set("http.token_file", files.write("token", "c4nary-token")?)
        .set("retry.attempts", "2");
    let by_urls = base.clone().set("postgres.url", &postgres).set("rabbitmq.url", &rabbitmq);
    let by_files = base
        .set("postgres.url", postgres.replace(":c4nary-postgres@", "@"))
        .set("rabbitmq.url", rabbitmq.replace(":c4nary-rabbitmq@", "@"))
        .set("postgres.password_file", files.write("postgres", "c4nary-postgres\n")?)
        .set("rabbitmq.password_file", files.write("rabbitmq", "c4nary-rabbitmq\n")?);
    Ok([by_urls, by_files])
}

/// Delivered; refused for its header; closing the channel.
async fn write_events(env: &TestEnv) -> Result<()> {
    let nobody = env.rig.scope.named("nobody");
    for (column, value) in [
        ("headers", r#"{"h": "c4nary-header"}"#),
        ("headers", r#"{"h": ["c4nary-header"]}"#),
        ("exchange", &*nobody),
    ] {
        let insert = format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, {column})
             values ('order', gen_random_uuid(), 'placed', '\"c4nary-payload\"', '{value}')"
        );
        env.execute(&insert).await?;
    }
    env.next_message().await.map(drop)
}

#[tokio::test]
async fn a_secret_that_is_planted_anywhere_is_shown_nowhere() -> Result<()> {
    let env = TestEnv::new("secrets").await?;
    let files = Files::new(&env)?;
    let mut search = Search::default();
    let programs = programs(&env, &files).await?;

    // Logs and pages of a relay at work, at every level and in both formats.
    for (at, level) in LEVELS.into_iter().enumerate() {
        for (format, program) in ["text", "json"].into_iter().zip(&programs) {
            let level = if at < 3 { level.to_owned() } else { format!("{level},{LIBRARIES}") };
            // Below `info` nobody says where the pages are.
            let program = program.clone().set("log.format", format).set("log.level", level);
            let mut relay = program.run()?;
            write_events(&env).await?;
            if at >= 3 {
                relay.wait_ready(LIMIT).await?;
                for page in PAGES {
                    let answer = relay.get(page).await?;
                    search.look(page, &format!("{}{}", answer.head, answer.body));
                }
            }
            relay.terminate(LIMIT).await?;
            search.look("the log", &relay.log_text());
        }
    }
    for words in COMMANDS {
        search.command(&programs[0], words).await?;
    }
    for words in ["config", "doctor --json", "status --json"] {
        search.command(&programs[1], words).await?;
    }
    refusals(&env, &files, &mut search).await?;
    println!("{} outputs of {} bytes searched, no secret found", search.outputs, search.bytes);
    Ok(())
}

/// Errors of every kind: each names what is wrong, and not the secret beside it.
async fn refusals(env: &TestEnv, files: &Files, search: &mut Search) -> Result<()> {
    let program = &env.rig.program;
    let wrong = env.rig.scope.postgres_url("postrider_relay", "c4nary-wrong");
    let broken = files.write("broken.toml", "[postgres]\nurl = 'postgres://a:c4nary-toml@b/c\n")?;
    let bad = files.write("bad.toml", "[rabbitmq]\nurl = 'http://a:c4nary-toml@b/c'\n")?;
    let key = files.write("key.pem", "-----BEGIN c4nary\nc4nary\n-----BEGIN PRIVATE KEY-----\nc4nary==\n")?;
    let identity =
        |separator: &str| format!("sslcert={key}{separator}sslkey={key}{separator}sslmode=require");
    for program in [
        program.clone().set("postgres.url", wrong),
        program.clone().set("postgres.url", "postgres://a:c4nary@b:c4nary/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary@[b/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary%@b/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary@b/d?sslmode=c4nary"),
        program.clone().set("postgres.url", "host=b password=c4nary sslmode='require"),
        program.clone().set("postgres.url", "mysql://a:c4nary@b/d"),
        program.clone().set("postgres.url", format!("postgres://a:c4nary@127.0.0.1:1/d?{}", identity("&"))),
        program.clone().set("postgres.url", format!("host=127.0.0.1 password=c4nary {}", identity(" "))),
        program.clone().set("postgres.url", "postgres://a:c4nary@127.0.0.1:1/d"),
        program.clone().set("rabbitmq.url", "http://a:c4nary@b"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary@b:c4nary"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary#@b/"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary@b/?heartbeat=x"),
        program.clone().set("rabbitmq.management_url", "https://a:c4nary@b"),
        program.clone().set("postgres.password", "c4nary"),
        program.clone().set("rabbitmq.password", "c4nary"),
        program.clone().set("http.token", "c4nary"),
        program.clone().set("http.token_file", files.write("two-words", "c4nary c4nary")?),
        program.clone().argument("--config").argument(broken),
        program.clone().argument("--config").argument(bad),
        program.clone().argument("--set").argument("postgres.password=c4nary"),
        program.clone().argument("--set").argument("postgres.url=postgres://a:c4nary@b/c"),
        program.clone().argument("--set").argument("c4nary"),
    ] {
        for words in ["config", "doctor"] {
            search.command(&program, words).await?;
        }
        // One that is only refused by a peer would go on trying.
        let mut relay = program.start(&["run"])?;
        let ended = testenv::eventually("the relay to end or to complain", LIMIT, async || {
            let complained =
                relay.log_text().contains("reconnecting") || relay.log_text().contains("listening");
            Ok((complained || !relay.is_running()?).then_some(()))
        });
        ended.await?;
        if relay.is_running()? {
            relay.terminate(LIMIT).await?;
        } else {
            relay.wait_exit(LIMIT).await?;
        }
        search.look("the log of a refusal", &relay.log_text());
    }
    Ok(())
}
