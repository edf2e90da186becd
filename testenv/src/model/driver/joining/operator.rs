//! Carries out the [edits](crate::model::Edits) of a joining as the manual tells an operator to.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::JoiningDriver;
use super::services::Services;
use crate::consumer::Queue;
use crate::eventually;
use crate::model::driver::database::{ADMIN, ON_CALL, WRITER, timestamp};
use crate::model::joining::edits::{Kind, Past, Sections, Step, Trouble};
use crate::model::joining::ledger::Ledger;
use crate::relay::{Output, Relay};

const WRITERS: u64 = 3;

const APPLY: [&str; 4] = ["consumers", "apply", "--operator", ON_CALL];
const VERIFY: [&str; 6] = ["verify", "--json", "--until", "9999-01-01", "--limit", "10000"];

/// A command that fails with one of these texts is to be repeated. The server takes a moment to release the lock of a killed
/// command, and a command on a busy machine can miss the relay's pause.
const TRANSIENT: [&str; 2] = ["another command is", "bind its queue during the relay's pause"];

/// How long a command is assumed to take before it has run once.
const FIRST_DURATION: Duration = Duration::from_secs(2);

/// Runs the edits under traffic. An error has the steps so far, the commands' output and what each consumer is owed.
pub(super) async fn run(driver: &JoiningDriver<'_>, relay: &Relay) -> Result<()> {
    let services = Services::new(driver.clusters.connect(ADMIN).await?);
    let (sections, durations, quiet_moments, journal) = Default::default();
    let mut operator = Operator {
        driver,
        relay,
        services: &services,
        sections,
        has_older: true,
        durations,
        quiet_moments,
        journal,
    };
    let writers = try_join_all((0..WRITERS).map(async |writer| {
        let rng = Rng::with_seed(driver.joining.edits.seed.wrapping_add(writer));
        services.write(driver.clusters.connect(WRITER).await?, rng).await
    }));
    let result = tokio::select! {
        result = async { tokio::try_join!(Box::pin(operator.run()), writers) } => result.map(drop),
        result = services.consume() => result,
    };
    result.with_context(|| {
        let log = relay.log();
        format!(
            "edit the sections:\n{}\n{}\nThe relay's log ends with:\n{}\nThe failure",
            operator.journal.join("\n"),
            services.ledger.borrow(),
            log[log.len().saturating_sub(10)..].join("\n")
        )
    })
}

struct Operator<'a> {
    driver: &'a JoiningDriver<'a>,
    relay: &'a Relay,
    services: &'a Services,
    /// The sections that are in force.
    sections: Sections,
    /// Whether the file still describes the joining's older consumer.
    has_older: bool,
    /// How long each subcommand of `consumers` took when it was last left alone.
    durations: BTreeMap<String, Duration>,
    /// A time after each run of `prune` at which no transaction was open.
    quiet_moments: Vec<SystemTime>,
    journal: Vec<String>,
}

impl Operator<'_> {
    async fn run(&mut self) -> Result<()> {
        let (driver, edits) = (self.driver, &self.driver.joining.edits);
        self.begin_edit(&edits.sections, &Past::new(), SystemTime::now())?;
        self.command(&APPLY, Trouble::None).await?;
        self.command(&["consumers", "forget", &driver.new], Trouble::None).await?;
        self.finish_edit(&edits.sections).await;
        for (number, step) in (1..).zip(&edits.steps) {
            self.note(&format!("step {number}: {step}"));
            Box::pin(self.step(step)).await?;
            if let Some(seconds) = step.prunes {
                self.prune(seconds).await?;
            }
            self.services.check(|ledger| ledger.check_order()).await?;
        }
        self.services.is_writing.set(false);
        Box::pin(self.check_end()).await?;
        for name in self.sections.keys() {
            self.services.stop(*name).await?;
            self.queue(*name).delete().await?;
        }
        Ok(())
    }

    async fn step(&mut self, step: &Step) -> Result<()> {
        let is_refill = matches!(step.kind, Kind::Restore | Kind::Rebuild);
        if is_refill && !step.stopped.contains(&step.consumer) {
            // Otherwise a consumer that has only just been added would have nothing to lose.
            self.catch_up().await?;
        }
        for name in self.sections.keys() {
            if step.stopped.contains(name) || is_refill && *name == step.consumer {
                self.stop(*name).await?;
            } else {
                self.services.start(*name, &self.queue(*name)).await?;
            }
        }
        match step.kind {
            Kind::Restore => self.restore(step).await,
            Kind::Rebuild => self.rebuild(step).await,
            Kind::Retire => self.retire(step).await,
            Kind::RetireOlder => {
                self.has_older = false;
                self.write_file(&step.sections)?;
                self.command(&["consumers", "forget", &self.driver.old], step.trouble).await
            }
            Kind::Abandon => {
                let previous = self.sections.clone();
                self.begin_edit(&step.sections, &Past::new(), SystemTime::now())?;
                self.interrupt(&APPLY, step.trouble).await?;
                self.prune(1).await?;
                self.begin_edit(&previous, &Past::new(), SystemTime::now())?;
                self.command(&APPLY, Trouble::None).await?;
                self.finish_edit(&previous).await;
                Ok(())
            }
            _ => {
                self.begin_edit(&step.sections, &step.past, SystemTime::now())?;
                self.apply(step).await?;
                self.finish_edit(&step.sections).await;
                Ok(())
            }
        }
    }

    /// Runs the commands for a file that has been edited.
    async fn apply(&mut self, step: &Step) -> Result<()> {
        if step.applies_first {
            self.command(&APPLY, Trouble::None).await?;
        }
        for name in step.past.keys() {
            self.disturbed(&["consumers", "start", &self.name(*name)], step).await?;
            self.services.ledger.borrow_mut().finish_start(*name, SystemTime::now());
        }
        self.disturbed(&APPLY, step).await
    }

    /// A retired consumer is owed nothing more, so it first gets all that it is owed.
    async fn retire(&mut self, step: &Step) -> Result<()> {
        let complete_until = self.catch_up().await?;
        self.begin_edit(&step.sections, &step.past, complete_until)?;
        self.apply(step).await?;
        self.disturbed(&["consumers", "forget", &self.name(step.consumer)], step).await?;
        self.finish_edit(&step.sections).await;
        self.catch_up().await?;
        self.services.stop(step.consumer).await?;
        self.services.ledger.borrow_mut().retire(step.consumer);
        self.queue(step.consumer).delete().await
    }

    /// Takes the consumer's inbox back to an earlier state. Until it is repaired, `verify` and `prune` must know of the loss.
    async fn restore(&mut self, step: &Step) -> Result<()> {
        let name = self.name(step.consumer);
        let lost = self.services.ledger.borrow_mut().restore(step.consumer);
        let ids: Vec<&String> = lost.iter().map(|(id, _)| id).collect();
        let delete = "delete from postrider.inbox where consumer = $1 and message_id = any ($2)";
        self.driver.admin.execute(delete, &[&name, &ids]).await?;
        self.note(&format!("the restore has lost {} events", ids.len()));
        let owed: Vec<&str> = lost.iter().filter(|(_, is_owed)| *is_owed).map(|(id, _)| &**id).collect();
        self.verify_loss(step.consumer, &owed).await?;
        self.prune(1).await?;
        self.refill(step, None, &["consumers", "start", &name, "--restored"]).await
    }

    /// Undoes the effects of all events, or once rows have been pruned, of those since then.
    async fn rebuild(&mut self, step: &Step) -> Result<()> {
        let (name, pruned_until) = (self.name(step.consumer), self.services.ledger.borrow().pruned_until());
        let since = self.quiet_moments.iter().copied().find(|time| Some(*time) > pruned_until);
        self.services.ledger.borrow_mut().undo(step.consumer, since);
        let text = format!("select {}::text", timestamp(since.unwrap_or(SystemTime::UNIX_EPOCH))?);
        let text: String = self.driver.admin.query_one(&text, &[]).await?.get(0);
        let mut arguments = vec!["consumers", "start", &name, "--forget-handled"];
        if since.is_some() {
            arguments.extend(["--since", &text]);
        }
        self.refill(step, since, &arguments).await
    }

    async fn refill(&mut self, step: &Step, since: Option<SystemTime>, arguments: &[&str]) -> Result<()> {
        let has_events = |ledger: &mut Ledger| {
            ensure!(ledger.owes_any(step.consumer, since), "there is no event to send again");
            Ok(())
        };
        self.wait(has_events).await?;
        self.disturbed(arguments, step).await?;
        if !self.has_older && matches!(step.trouble, Trouble::Kill(_)) {
            self.release_quarantine().await?;
        }
        Ok(())
    }

    /// The events that had no queue between a kill and the repeat must be released before their pattern is removed.
    async fn release_quarantine(&self) -> Result<()> {
        let program = self.driver.program(ON_CALL);
        eventually("the quarantine to be empty", self.driver.patience, async || {
            let rows: Vec<Value> =
                serde_json::from_str(&program.expect(&["quarantine", "list", "--json"]).await?)?;
            if !rows.is_empty() {
                program.output(&["quarantine", "retry", "--reason", "unrouted"]).await?;
            }
            Ok(rows.is_empty().then_some(()))
        })
        .await
    }

    /// Requires that `verify` reports all of the `lost` events, and none that the stopped consumer has.
    async fn verify_loss(&self, name: char, lost: &[&str]) -> Result<()> {
        let consumer = self.name(name);
        let arguments = [&VERIFY[..], &["--consumer", &consumer]].concat();
        let output = self.driver.program(ON_CALL).output(&arguments).await?;
        let report: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("run `verify`: {output}"))?;
        let lists = ["events", "unproven_events"].into_iter().filter_map(|list| report[list].as_array());
        let listed: BTreeSet<_> = lists.flatten().filter_map(|event| event["id"].as_str()).collect();
        let ledger = self.services.ledger.borrow();
        let wrong: Vec<_> = listed.iter().filter(|id| ledger.has_handled(name, id)).collect();
        let unreported: Vec<_> = lost.iter().filter(|id| !listed.contains(*id)).collect();
        ensure!(
            wrong.is_empty() && unreported.is_empty() && (lost.is_empty() || output.code == Some(1)),
            "`verify` exits with {:?}, does not report {unreported:?}, and reports {wrong:?}, which {name} has",
            output.code
        );
        Ok(())
    }

    /// Once the consumers have caught up, `verify` must pass and nothing may hold `prune` back.
    async fn check_end(&mut self) -> Result<()> {
        self.catch_up().await?;
        let end = Instant::now() + self.driver.patience;
        loop {
            let verified = self.driver.program(ON_CALL).output(&VERIFY).await?;
            if verified.code == Some(0) {
                break;
            }
            ensure!(Instant::now() < end, "`verify` fails although every consumer has caught up: {verified}");
            sleep(Duration::from_millis(200)).await;
        }
        while self.prune(1).await?.code != Some(0) || !self.services.ledger.borrow().is_all_pruned() {
            ensure!(Instant::now() < end, "`prune` keeps rows although every consumer has caught up");
            sleep(Duration::from_millis(500)).await;
        }
        self.services.check(|ledger| ledger.check_order()).await
    }

    /// Starts all consumers, and waits until they have the events up to the time that it returns.
    async fn catch_up(&self) -> Result<SystemTime> {
        for name in self.sections.keys() {
            self.services.start(*name, &self.queue(*name)).await?;
        }
        let time = self.services.quiet_moment().await;
        self.wait(|ledger| ledger.check_complete(time).and_then(|()| ledger.check_order())).await?;
        Ok(time)
    }

    /// A consumer first handles its backlog, because a quorum queue can reorder the messages that are returned to it twice.
    async fn stop(&self, name: char) -> Result<()> {
        if let Some(started) = self.services.started(name).await {
            self.wait(|ledger| ledger.check_consumer(name, started)).await?;
        }
        self.services.stop(name).await?;
        self.services.check(|ledger| ledger.check_order()).await
    }

    /// Waits until `check` passes, or returns its last error.
    async fn wait(&self, check: impl Fn(&mut Ledger) -> Result<()>) -> Result<()> {
        let end = Instant::now() + self.driver.patience;
        loop {
            let result = self.services.check(&check).await;
            if result.is_ok() || Instant::now() >= end {
                return result;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs `prune`, which exits with 1 if it keeps rows for a consumer, and checks what it has deleted.
    async fn prune(&mut self, seconds: u32) -> Result<Output> {
        let arguments = ["prune", "--older-than", &format!("{seconds}s"), "--yes"];
        let output = self.driver.program(ON_CALL).output(&arguments).await?;
        self.note(&format!("{}: {output}", arguments.join(" ")));
        ensure!(matches!(output.code, Some(0 | 1)), "run `prune`");
        let time = self.services.quiet_moment().await;
        self.quiet_moments.push(time);
        let rows = self.driver.admin.query("select id::text from postrider.outbox", &[]).await?;
        let rows: BTreeSet<String> = rows.iter().map(|row| row.get(0)).collect();
        self.services.check(|ledger| ledger.check_pruned(&rows, time)).await?;
        Ok(output)
    }

    /// Runs a command of a step, with `prune` between a kill and the repeat.
    async fn disturbed(&mut self, arguments: &[&str], step: &Step) -> Result<()> {
        // `prune` refuses a file that lacks a recorded consumer. It also cannot know that a rebuild's effects were undone
        // until the command has begun.
        if matches!(step.kind, Kind::Retire | Kind::Rebuild) || !matches!(step.trouble, Trouble::Kill(_)) {
            return self.command(arguments, step.trouble).await;
        }
        if self.interrupt(arguments, step.trouble).await? {
            self.prune(1).await?;
            self.command(arguments, Trouble::None).await?;
        }
        Ok(())
    }

    /// Runs a subcommand of `consumers` until it has succeeded.
    async fn command(&mut self, arguments: &[&str], trouble: Trouble) -> Result<()> {
        let is_repeat = matches!(trouble, Trouble::Kill(_));
        if is_repeat && !self.interrupt(arguments, trouble).await? {
            return Ok(());
        }
        let (program, relay) = (self.driver.program(role(arguments)), self.relay);
        let (mut is_behind, end) = (trouble == Trouble::SlowRelay, Instant::now() + self.driver.patience);
        loop {
            if is_behind {
                relay.signal(Signal::SIGSTOP)?;
                sleep(Duration::from_millis(300)).await;
            }
            let (began, usual) = (Instant::now(), self.duration(arguments));
            let resume = async {
                if is_behind {
                    sleep(usual.min(Duration::from_secs(2))).await;
                    relay.signal(Signal::SIGCONT)?;
                }
                anyhow::Ok(())
            };
            let (output, ()) = tokio::try_join!(program.output(arguments), resume)?;
            self.note(&format!("{}: {output}", arguments.join(" ")));
            if output.code == Some(0) {
                if !is_behind {
                    self.durations.insert(arguments[1].to_owned(), began.elapsed());
                }
                return Ok(());
            }
            // The killed command may have done all its work.
            if is_repeat && arguments[1] == "forget" && output.stderr.contains("records no consumer") {
                return Ok(());
            }
            if Instant::now() >= end || !TRANSIENT.iter().any(|text| output.stderr.contains(text)) {
                bail!("run postrider {}: {output}", arguments.join(" "));
            }
            is_behind = false;
        }
    }

    /// Starts a command and kills it. Returns false if it has succeeded before.
    async fn interrupt(&mut self, arguments: &[&str], trouble: Trouble) -> Result<bool> {
        let Trouble::Kill(percent) = trouble else { bail!("kill a command in a step without that trouble") };
        let mut command = self.driver.program(role(arguments)).start(arguments)?;
        let (began, delay) = (Instant::now(), self.duration(arguments) * percent / 100);
        while command.is_running()? && began.elapsed() < delay {
            sleep(Duration::from_millis(2)).await;
        }
        if command.is_running()? {
            command.signal(Signal::SIGKILL)?;
        }
        let status = command.wait_exit(self.driver.patience).await?;
        self.note(&format!("{}: {status}\n{}", arguments.join(" "), command.log_text()));
        if status.success() {
            self.durations.insert(arguments[1].to_owned(), began.elapsed());
        }
        Ok(!status.success())
    }

    fn duration(&self, arguments: &[&str]) -> Duration {
        self.durations.get(arguments[1]).copied().unwrap_or(FIRST_DURATION)
    }

    fn begin_edit(&self, sections: &Sections, past: &Past, time: SystemTime) -> Result<()> {
        self.services.ledger.borrow_mut().begin_edit(sections, past, time);
        self.write_file(sections)
    }

    async fn finish_edit(&mut self, sections: &Sections) {
        let time = self.services.quiet_moment().await;
        self.services.ledger.borrow_mut().finish_edit(time);
        self.sections.clone_from(sections);
    }

    fn write_file(&self, sections: &Sections) -> Result<()> {
        let mut text = if self.has_older { super::older_section(&self.driver.old) } else { String::new() };
        for (name, section) in sections {
            let (name, bind) = (self.name(*name), Vec::from_iter(&section.bind));
            writeln!(text, "[[consumer]]\nname = '{name}'\nbind = {bind:?}\nhistory = {}", section.history)?;
        }
        self.driver.folder.write(super::FILE, &text).map(drop)
    }

    fn name(&self, letter: char) -> String {
        format!("{}-{letter}", self.driver.new)
    }

    fn queue(&self, letter: char) -> Queue {
        Queue::existing(self.driver.amqp_url, &self.name(letter))
    }

    /// Adds to the journal, without the commands that an output suggests or lists.
    fn note(&mut self, text: &str) {
        let time = self.services.ledger.borrow().clock(Some(SystemTime::now()));
        let lines: Vec<_> = text.lines().filter(|line| !line.starts_with("  ")).collect();
        let text = lines.join("\n           ").replace(&format!("{}-", self.driver.new), "");
        self.journal.push(format!("{time:>8} {text}"));
    }
}

/// Only `consumers apply` needs an administrator.
fn role(arguments: &[&str]) -> &'static str {
    if arguments[1] == "apply" { ADMIN } else { ON_CALL }
}
