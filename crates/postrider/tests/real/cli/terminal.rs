//! Output of `status --watch` and of progress bars, on a pseudo-terminal and in a pipe.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU16;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{Termios, tcgetattr};
use nix::unistd::Pid;
use testenv::relay::Program;
use testenv::{Scope, eventually};
use vt100::Parser;

use crate::support::{LIMIT, MARKER, TestEnv};

const ROWS: u16 = 24;
const COLUMNS: u16 = 100;

/// A command running on a pseudo-terminal. Dropping it kills the command.
struct Terminal {
    child: Child,
    keys: File,
    /// The command's end of the terminal, kept open so that its last output can still be read.
    slave: OwnedFd,
    screen: Arc<Mutex<Parser>>,
}

impl Terminal {
    /// Starts a command on a terminal that already shows some shell output.
    fn start(program: &Program, args: &str) -> Result<Self> {
        testenv::lack::require_program("setsid")?;
        let size = Winsize { ws_row: ROWS, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(&size, None).context("open a terminal")?;
        let called = program.command(&args.split_whitespace().collect::<Vec<_>>());
        // Ctrl-C and Ctrl-Z send signals only to processes for which this is the controlling terminal.
        let mut command = Command::new("setsid");
        command.arg("--ctty").arg(called.get_program()).args(called.get_args());
        for (name, value) in called.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.env("TERM", "xterm").env_remove("NO_COLOR").env_remove("CLICOLOR_FORCE");
        let end = || pair.slave.try_clone().context("share the terminal");
        command.stdin(end()?).stdout(end()?).stderr(end()?);
        File::from(end()?).write_all(b"$ ls\r\nnotes.txt\r\n$ ")?;
        let [rows, columns] = [ROWS, COLUMNS].map(|count| NonZeroU16::new(count).expect("not empty"));
        let screen = Arc::new(Mutex::new(Parser::new(rows, columns, 0)));
        let keys = File::from(pair.master);
        let mut reader = keys.try_clone().context("share the terminal")?;
        let seen = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The read fails once the command's end of the terminal is closed.
            while let Ok(count @ 1..) = reader.read(&mut bytes) {
                seen.lock().expect("the mutex is not poisoned").process(&bytes[..count]);
            }
        });
        let child = command.spawn().context("start the command on a terminal")?;
        Ok(Self { child, keys, slave: pair.slave, screen })
    }

    fn inspect<T>(&self, read: impl Fn(&vt100::Screen) -> T) -> T {
        read(self.screen.lock().expect("the mutex is not poisoned").screen())
    }

    fn text(&self) -> String {
        self.inspect(vt100::Screen::contents)
    }

    async fn wait(&self, what: &str, condition: impl Fn(&vt100::Screen) -> bool) -> Result<()> {
        let waited = eventually(what, LIMIT, async || Ok(self.inspect(&condition).then_some(()))).await;
        waited.with_context(|| format!("the screen:\n{}", self.text()))
    }

    fn press(&mut self, key: u8) -> Result<()> {
        self.keys.write_all(&[key]).context("press a key")
    }

    async fn wait_exit(&mut self) -> Result<ExitStatus> {
        let child = &mut self.child;
        eventually("the command to end", LIMIT, async || Ok(child.try_wait()?)).await
    }

    fn settings(&self) -> Result<Termios> {
        tcgetattr(&self.slave).context("read the terminal's settings")
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The command has already exited, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const CTRL_C: u8 = 3;
const CTRL_Z: u8 = 26;

#[tokio::test]
async fn status_watch_redraws_in_place_and_restores_the_terminal() -> Result<()> {
    let env = TestEnv::new("watched status").await?;
    let mut relay = env.start_relay().await?;
    let program = env.admin.clone().set("http.listen", relay.http_address().await?);
    let mut terminal = Terminal::start(&program, "status --watch 1")?;
    let settings = terminal.settings()?;
    let shows = |text: &'static str| {
        move |screen: &vt100::Screen| screen.alternate_screen() && screen.contents().contains(text)
    };
    terminal.wait("the relay to be ready", shows("relay      ready")).await?;
    ensure!(terminal.inspect(vt100::Screen::hide_cursor), "the cursor is visible");
    let green = terminal.inspect(|screen| {
        let line = screen.rows(0, COLUMNS).position(|line| line.starts_with("relay ")).unwrap_or_default();
        screen.cell(u16::try_from(line).unwrap_or_default(), 11).map(vt100::Cell::fgcolor)
    });
    assert_eq!(green, Some(vt100::Color::Idx(2)), "a ready relay is shown in green");

    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    terminal.wait("the event to be counted", shows("published  1 event in")).await?;
    let text = terminal.text();
    assert_eq!(text.matches("published").count(), 1, "it is refreshed in place:\n{text}");

    terminal.press(CTRL_Z)?;
    terminal.wait("the terminal to be free", |screen| !screen.alternate_screen()).await?;
    assert_eq!(terminal.text().trim_end(), "$ ls\nnotes.txt\n$");
    kill(Pid::from_raw(terminal.child.id().cast_signed()), Signal::SIGCONT)?;
    terminal.wait("the command to resume", shows("published  1 event in")).await?;

    terminal.press(CTRL_C)?;
    assert_eq!(terminal.wait_exit().await?.code(), Some(0));
    terminal.wait("the terminal to be free", |screen| !screen.alternate_screen()).await?;
    assert_eq!(terminal.text().trim_end(), "$ ls\nnotes.txt\n$");
    ensure!(!terminal.inspect(vt100::Screen::hide_cursor), "the cursor is hidden");
    ensure!(terminal.settings()? == settings, "the terminal has other settings");
    relay.expect_drain().await
}

#[tokio::test]
async fn status_watch_appends_to_a_pipe() -> Result<()> {
    let env = TestEnv::new("status elsewhere").await?;
    for (args, prefix, color) in [
        ("status --watch 1", "slot       ", false),
        ("status --watch 1 --json", "{\"slot\":{", false),
        ("status --watch 1 --color always", "\u{1b}[1mslot", true),
    ] {
        let mut watch = env.admin.start(&args.split(' ').collect::<Vec<_>>())?;
        let twice = |lines: &[String]| lines.iter().filter(|line| line.contains(prefix)).count() >= 2;
        eventually("two pages", LIMIT, async || Ok(twice(&watch.log()).then_some(()))).await?;
        watch.signal(Signal::SIGINT)?;
        assert_eq!(watch.wait_exit(LIMIT).await?.code(), Some(0), "{}", watch.log_text());
        assert_eq!(watch.log_text().contains('\u{1b}'), color, "{}", watch.log_text());
    }
    Ok(())
}

/// Creates an outbox with 3,000 rows and no slot.
async fn with_existing_rows(test: &str) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    // The rate limit keeps the progress bar visible on a fast machine.
    env.admin = env.admin.clone().set("limits.events_per_second", "400");
    env.execute(include_str!("../../../../../sql/schema.sql")).await?;
    let write = format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 'order', n, 'placed', '\"{MARKER}\"' from generate_series(1, 3000) n"
    );
    env.execute(&write).await?;
    Ok(env)
}

#[tokio::test]
async fn progress_is_a_bar_on_a_terminal() -> Result<()> {
    let env = with_existing_rows("bar").await?;
    let mut terminal = Terminal::start(&env.admin, "init --existing publish")?;
    let bar = |screen: &vt100::Screen| {
        let text = screen.contents();
        let bars = text.lines().filter(|line| line.contains(" of 3,000 existing rows sent, ")).count();
        bars == 1 && text.contains("/s, ") && text.contains(" left")
    };
    terminal.wait("a bar", bar).await?;
    assert_eq!(terminal.wait_exit().await?.code(), Some(0), "{}", terminal.text());
    terminal.wait("the last line", |screen| screen.contents().contains("next: postrider run")).await?;
    let text = terminal.text();
    ensure!(!text.contains(" left") && text.contains("existing rows: 3000 sent"), "the bar is gone:\n{text}");
    ensure!(!text.contains(MARKER), "{text}");
    Ok(())
}

#[tokio::test]
async fn progress_is_plain_lines_in_a_pipe() -> Result<()> {
    let env = with_existing_rows("lines").await?;
    let output = env.admin.output(&["init", "--existing", "publish"]).await?;
    assert_eq!(output.code, Some(0), "{output}");
    let progress_lines =
        output.stderr.lines().filter(|line| line.contains(" of 3,000 existing rows sent, ")).count();
    ensure!((1..10).contains(&progress_lines), "expected a few progress lines: {output}");
    ensure!(!output.stderr.contains('\u{1b}') && !output.stdout.contains(" left"), "{output}");
    Ok(())
}

mod extended {
    use testenv::postgres::{SUPERUSER, SUPERUSER_PASSWORD};
    use testenv::writer::Backlog;
    use testenv::{Pooler, Source};

    use super::*;
    use crate::support::BINARY;

    const CTRL_Q: u8 = 0x11;
    const CTRL_S: u8 = 0x13;

    #[tokio::test]
    async fn a_pooled_replay_survives_a_stopped_terminal() -> Result<()> {
        let scope = Scope::shared("stopped terminal").await?;
        let env =
            TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Polling).await?).await?;
        env.write_backlog(&Backlog { transactions: 1, events: 600, ..Backlog::default() }).await?;
        let timeout = "idle_in_transaction_session_timeout = '5s'";
        env.execute(&format!("alter role {SUPERUSER} in database {} set {timeout}", env.name())).await?;
        let pooler =
            Pooler::start(env.scope.addresses().postgres_port, SUPERUSER, SUPERUSER_PASSWORD, "").await?;
        let program =
            env.admin.clone().set("postgres.url", env.scope.on_postgres_port(pooler.port()).admin_url());
        let mut terminal = Terminal::start(&program, "replay --all --no-wait")?;
        terminal.press(CTRL_S)?;
        let old = "select from pg_stat_activity where datname = current_database() and xact_start < now() - interval '7 s'";
        eventually("the transaction to outlast its timeout", LIMIT, async || {
            Ok(env.sql.query(old, &[]).await?.pop())
        })
        .await?;
        terminal.press(CTRL_Q)?;
        assert_eq!(terminal.wait_exit().await?.code(), Some(0), "{}", terminal.text());
        terminal.wait("the result", |screen| screen.contents().contains("send 600 events again")).await
    }
}
