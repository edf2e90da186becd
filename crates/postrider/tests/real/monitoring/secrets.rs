//! Puts a marker into every secret, payload and header, then searches all output, logs and HTTP responses for
//! it.

use anyhow::{Context as _, Result, ensure};
use testenv::relay::Program;

use crate::support::{LIMIT, TestEnv};

/// Appears in every value that must stay private.
const MARK: &str = "c4nary";
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// Also enables the most detailed logging of the dependencies.
const LIBRARIES: &str = "lapin=trace,lapin::returned_messages=trace,amq_protocol=trace,tokio_postgres=trace,\
                         async_rs=trace,hyper=trace,rustls=trace,axum=trace,h2=trace";
/// `/events` is an endless stream and is tested in `tail.rs`.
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

/// Counts the output that has been searched.
#[derive(Default)]
struct Search {
    outputs: usize,
    bytes: usize,
}

impl Search {
    /// Checks that the marker appears neither as text nor as hexadecimal or decimal bytes.
    fn check(&mut self, what: &str, text: &str) {
        let lower = text.to_lowercase();
        let hex: Vec<String> = MARK.bytes().map(|byte| format!("{byte:02x}")).collect();
        let list: Vec<String> = MARK.bytes().map(|byte| byte.to_string()).collect();
        for form in [MARK.to_owned(), hex.concat(), list.join(", "), list.join(",")] {
            assert!(!lower.contains(&form), "{what} shows a secret: {text}");
        }
        self.outputs += 1;
        self.bytes += text.len();
    }

    /// Runs a command and checks its output, whether or not it succeeds.
    async fn command(&mut self, program: &Program, args: &str) -> Result<()> {
        let output = program.output(&args.split(' ').collect::<Vec<_>>()).await?;
        ensure!(output.code.is_some_and(|code| code != 101), "run {args} without a panic: {output}");
        self.check(args, &output.stdout);
        self.check(args, &output.stderr);
        Ok(())
    }
}

/// A temporary folder for secret files.
struct Files(tempfile::TempDir);

impl Files {
    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).context("write a file")?;
        Ok(path.display().to_string())
    }
}

/// Two configurations with marked passwords: one has them in the URLs, the other in files.
async fn programs(env: &TestEnv, files: &Files) -> Result<[Program; 2]> {
    let (role, user) = (env.scope.named("role"), env.scope.named("user"));
    let attributes = "login replication password 'c4nary-postgres' in role RELAY_ROLE, OPERATOR_ROLE";
    env.execute(&format!("create role {role} {attributes}")).await?;
    let ctl = env.scope.ctl();
    ctl.add_user(&user, "c4nary-rabbitmq").await?;
    ctl.set_permissions("/", &user, [".*", ".*", ".*"]).await?;
    let (postgres, rabbitmq) =
        (env.scope.postgres_url(&role, "c4nary-postgres"), env.scope.amqp_url_for(&user, "c4nary-rabbitmq"));
    let base = env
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

/// Writes a valid event, one with an invalid header, and one that makes the broker close the channel.
async fn write_events(env: &TestEnv) -> Result<()> {
    let missing_exchange = env.scope.named("nobody");
    for (column, value) in [
        ("headers", r#"{"h": "c4nary-header"}"#),
        ("headers", r#"{"h": ["c4nary-header"]}"#),
        ("exchange", &*missing_exchange),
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
async fn secrets_never_appear_in_any_output() -> Result<()> {
    let env = TestEnv::new("secrets").await?;
    let files = Files(tempfile::tempdir()?);
    let mut search = Search::default();
    let programs = programs(&env, &files).await?;

    // Check the log and the HTTP responses at every log level and in both formats.
    for (at, level) in LEVELS.into_iter().enumerate() {
        for (format, program) in ["text", "json"].into_iter().zip(&programs) {
            let level = if at < 3 { level.to_owned() } else { format!("{level},{LIBRARIES}") };
            // Below `info` the HTTP address is not logged, so only the log can be checked.
            let program = program.clone().set("log.format", format).set("log.level", level);
            let mut relay = program.run()?;
            write_events(&env).await?;
            if at >= 3 {
                relay.wait_ready(LIMIT).await?;
                for page in PAGES {
                    let answer = relay.get(page).await?;
                    search.check(page, &format!("{}{}", answer.head, answer.body));
                }
            }
            relay.terminate(LIMIT).await?;
            search.check("the log", &relay.log_text());
        }
    }
    for args in COMMANDS {
        search.command(&programs[0], args).await?;
    }
    for args in ["config", "doctor --json", "status --json"] {
        search.command(&programs[1], args).await?;
    }
    check_error_messages(&env, &files, &mut search).await?;
    println!("{} outputs of {} bytes searched, no secret found", search.outputs, search.bytes);
    Ok(())
}

/// Checks that errors about invalid settings do not quote the secrets in them.
async fn check_error_messages(env: &TestEnv, files: &Files, search: &mut Search) -> Result<()> {
    let program = &env.program;
    let wrong = env.scope.postgres_url(env.scope.roles().relay(), "c4nary-wrong");
    let broken = files.write("broken.toml", "[postgres]\nurl = 'postgres://a:c4nary-toml@127.0.0.1:1/c\n")?;
    let bad = files.write("bad.toml", "[rabbitmq]\nurl = 'http://a:c4nary-toml@127.0.0.1:1/c'\n")?;
    let key = files.write("key.pem", "-----BEGIN c4nary\nc4nary\n-----BEGIN PRIVATE KEY-----\nc4nary==\n")?;
    let identity =
        |separator: &str| format!("sslcert={key}{separator}sslkey={key}{separator}sslmode=require");
    for program in [
        program.clone().set("postgres.url", wrong),
        program.clone().set("postgres.url", "postgres://a:c4nary@127.0.0.1:c4nary/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary@[b/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary%@127.0.0.1:1/d"),
        program.clone().set("postgres.url", "postgres://a:c4nary@127.0.0.1:1/d?sslmode=c4nary"),
        program.clone().set("postgres.url", "host=127.0.0.1 port=1 password=c4nary sslmode='require"),
        program.clone().set("postgres.url", "mysql://a:c4nary@127.0.0.1:1/d"),
        program.clone().set("postgres.url", format!("postgres://a:c4nary@127.0.0.1:1/d?{}", identity("&"))),
        program
            .clone()
            .set("postgres.url", format!("host=127.0.0.1 port=1 password=c4nary {}", identity(" "))),
        program.clone().set("postgres.url", "postgres://a:c4nary@127.0.0.1:1/d"),
        program.clone().set("rabbitmq.url", "http://a:c4nary@127.0.0.1:1"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary@127.0.0.1:c4nary"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary#@127.0.0.1:1/"),
        program.clone().set("rabbitmq.url", "amqp://a:c4nary@127.0.0.1:1/?heartbeat=x"),
        program.clone().set("rabbitmq.management_url", "https://a:c4nary@127.0.0.1:1"),
        program.clone().set("postgres.password", "c4nary"),
        program.clone().set("rabbitmq.password", "c4nary"),
        program.clone().set("http.token", "c4nary"),
        program.clone().set("http.token_file", files.write("two-words", "c4nary c4nary")?),
        program.clone().argument("--config").argument(broken),
        program.clone().argument("--config").argument(bad),
        program.clone().argument("--set").argument("postgres.password=c4nary"),
        program.clone().argument("--set").argument("postgres.url=postgres://a:c4nary@127.0.0.1:1/c"),
        program.clone().argument("--set").argument("c4nary"),
    ] {
        for args in ["config", "doctor"] {
            search.command(&program, args).await?;
        }
        // The relay keeps retrying when only a server rejects it, so do not wait for it to exit.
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
        search.check("the log of a failed start", &relay.log_text());
    }
    Ok(())
}
