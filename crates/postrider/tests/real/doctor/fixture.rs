//! A relay's surroundings that are spoiled and mended step by step, as a person does it.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::authority::{Authority, KeyKind, Life, Wanted};
use testenv::relay::Program;
use testenv::{Certificates, Ctl};

use crate::support::{BINARY, LIMIT, TestEnv, command, expect};

pub(crate) const PASSWORD: &str = "relay-secret";

/// One finding.
pub(crate) struct Case {
    pub(crate) number: &'static str,
    /// What brings it about, see [`Doctor::step`].
    pub(crate) setup: &'static [&'static str],
    /// What a person does where nothing is printed, or something that only shows more.
    pub(crate) manual_fix: &'static [&'static str],
    /// Once the finding is gone: what the next case wants to be as it was.
    pub(crate) after: &'static [&'static str],
}

impl Case {
    /// What is printed mends it.
    pub(crate) const fn with_printed_fix(
        number: &'static str,
        setup: &'static [&'static str],
        after: &'static [&'static str],
    ) -> Self {
        Self { number, setup, manual_fix: &[], after }
    }

    /// Nothing is printed that mends it.
    pub(crate) const fn with_manual_fix(
        number: &'static str,
        setup: &'static [&'static str],
        manual_fix: &'static [&'static str],
    ) -> Self {
        Self { number, setup, manual_fix, after: &[] }
    }
}

pub(crate) struct Doctor {
    pub(crate) env: TestEnv,
    /// What `doctor` runs with, and what it ran with at first.
    pub(crate) program: Program,
    usual: Program,
    ctl: Ctl,
    /// Of the broker's management API.
    management_port: Option<String>,
    /// What is written for something else, such as `{n}`.
    words: Vec<(String, String)>,
}

impl Doctor {
    pub(crate) fn new(env: TestEnv) -> Self {
        let (program, ctl) = (env.rig.program.clone(), env.rig.scope.ctl().clone());
        let words = vec![
            ("{n}".to_owned(), env.name().to_owned()),
            ("<the password that is configured>".to_owned(), PASSWORD.to_owned()),
        ];
        Self { usual: program.clone(), program, ctl, management_port: None, words, env }
    }

    /// This word in a step stands for that from now on.
    pub(crate) fn define(&mut self, word: &str, meaning: impl Into<String>) {
        self.words.push((word.to_owned(), meaning.into()));
    }

    /// Sets a key for good.
    pub(crate) fn configure(&mut self, key: &str, value: &str) {
        self.usual = self.usual.clone().set(key, value);
        self.program = self.usual.clone();
    }

    /// A broker of its own, with a management API.
    pub(crate) fn with_management(&mut self, url: &str) {
        self.management_port = url.rsplit(':').next().map(str::to_owned);
        self.configure("rabbitmq.management_url", url);
        self.env.rig.admin = self.env.rig.admin.clone().set("rabbitmq.management_url", url);
    }

    /// All findings, but for what is as it should be.
    pub(crate) async fn findings(&self) -> Result<Vec<Value>> {
        let printed = command(&self.program, "doctor --json").await?;
        let all: Vec<Value> =
            serde_json::from_str(&printed.stdout).with_context(|| format!("read {printed}"))?;
        let errors = all.iter().any(|finding| finding["level"] == "error");
        ensure!(printed.code == Some(i32::from(errors)), "expect exit code 1 for errors only: {printed}");
        Ok(all.into_iter().filter(|finding| finding["level"] != "ok").collect())
    }

    /// The finding of this number, soon: the management API tells some with the next statistics, every five seconds.
    pub(crate) async fn find(&self, number: &str) -> Result<Value> {
        let mut last = Vec::new();
        let found = testenv::eventually(format!("doctor to find {number}"), LIMIT, async || {
            last = self.findings().await?;
            Ok(last.iter().find(|finding| finding["number"] == number).cloned())
        });
        found.await.with_context(|| format!("{last:#?}"))
    }

    /// Soon none of these is found.
    pub(crate) async fn wait_resolved(&self, numbers: &[&str]) -> Result<()> {
        let mut last = Vec::new();
        let gone = testenv::eventually(format!("doctor to find no {numbers:?}"), LIMIT, async || {
            last = self.findings().await?;
            let found = |number: &&str| last.iter().any(|finding| finding["number"] == *number);
            Ok((!numbers.iter().any(found)).then_some(()))
        });
        gone.await.with_context(|| format!("{last:#?}"))
    }

    /// Brings it about, finds it, does what is printed, and it is gone.
    pub(crate) async fn check_case(&mut self, case: &Case) -> Result<()> {
        for step in case.setup {
            self.step(step).await?;
        }
        let finding = self.find(case.number).await?;
        let fixes = fixes(&finding);
        ensure!(!(fixes.is_empty() && case.manual_fix.is_empty()), "find a cure: {finding}");
        let manual_fix = case.manual_fix.iter().map(|step| (*step).to_owned());
        for step in fixes.into_iter().chain(manual_fix) {
            self.step(&step).await.with_context(|| format!("the cure of {finding}"))?;
        }
        self.wait_resolved(&[case.number]).await?;
        println!("{}: {}", case.number, finding["what"].as_str().unwrap_or_default());
        for step in case.after {
            self.step(step).await?;
        }
        Ok(())
    }

    /// One step: a command of a shell, a setting of ours (`set KEY = VALUE`), the day that this machine's clock shows to
    /// `doctor` (`time 4095-12-20`), `restore`, which forgets both, `configure nothing`, `roles.sql`, else SQL as an administrator.
    pub(crate) async fn step(&mut self, step: &str) -> Result<()> {
        let step =
            self.words.iter().fold(step.to_owned(), |step, (word, meaning)| step.replace(word, meaning));
        let (first, rest) = step.split_once(' ').unwrap_or((&step, ""));
        let taken = match first {
            "restore" => {
                self.program = self.usual.clone();
                Ok(())
            }
            "configure" => {
                self.program = Program::new(BINARY);
                Ok(())
            }
            "roles.sql" => self.env.rig.grant().await,
            "set" => self.set(rest),
            "postrider" if rest == "run" => self.env.expect_delivery().await,
            "postrider" => expect(&self.env.rig.admin, rest, 0).await.map(drop),
            "rabbitmqctl" | "rabbitmq-diagnostics" => {
                let words = words(rest);
                let words: Vec<_> = words.iter().map(String::as_str).collect();
                self.ctl.run_program(first, &words).await.map(drop)
            }
            "rabbitmqadmin" => {
                let port = self.management_port.as_deref().context("reach the management API")?;
                shell(&format!("rabbitmqadmin --port={port} {rest}"), &[])
            }
            "psql" => {
                let port = self.env.rig.scope.addresses().postgres_port.to_string();
                let login =
                    [("PGHOST", "127.0.0.1"), ("PGUSER", "postgres"), ("PGPASSWORD", "superuser-secret")];
                shell(&step, &[&login[..], &[("PGPORT", &port)]].concat())
            }
            "time" => self.set_clock(rest),
            _ => self.env.execute(&step).await,
        };
        taken.with_context(|| format!("take the step {step:?}"))
    }

    fn set_clock(&mut self, day: &str) -> Result<()> {
        let library = testenv::install::faketime().context("find libfaketime: run `cargo xtask install`")?;
        let program = self.program.clone().env("LD_PRELOAD", library);
        self.program = program.env("FAKETIME", format!("@{day} 12:00:00")).env("DONT_FAKE_MONOTONIC", "1");
        Ok(())
    }

    fn set(&mut self, setting: &str) -> Result<()> {
        let (key, value) = setting.split_once(" = ").context("read the setting")?;
        self.program = self.program.clone().set(key, value.trim_matches('"'));
        Ok(())
    }
}

/// A server's certificate, by another authority, which puts itself into the server's files.
pub(crate) struct Renewal<'a> {
    files: &'a Certificates,
    authority: Authority,
}

impl<'a> Renewal<'a> {
    pub(crate) fn new(files: &'a Certificates) -> Result<Self> {
        let authority = Authority::root("Another authority")?;
        std::fs::write(files.authority(), authority.certificate()).context("replace the authority")?;
        Ok(Self { files, authority })
    }

    pub(crate) fn install(&self, life: Life) -> Result<()> {
        let names = &["localhost", "127.0.0.1"];
        let wanted = Wanted { common_name: "localhost", names, life, key: KeyKind::P256 };
        self.files.replace(&self.authority.issue(&wanted)?)
    }
}

/// What a finding prints to be done.
pub(crate) fn fixes(finding: &Value) -> Vec<String> {
    let fixes = finding["cure"].as_array().into_iter().flatten();
    fixes.filter_map(|fix| fix.as_str().map(str::to_owned)).collect()
}

fn shell(line: &str, environment: &[(&str, &str)]) -> Result<()> {
    let mut command = Command::new("sh");
    command.args(["-c", line]).envs(environment.iter().copied());
    let done = command.output().context("start a shell")?;
    ensure!(done.status.success(), "run {line}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// The words of a line of the shell; quotes are single ones.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut quoted) = (vec![String::new()], false);
    for letter in line.chars() {
        match letter {
            '\'' => quoted = !quoted,
            ' ' if !quoted => words.push(String::new()),
            other => words.last_mut().expect("one at least").push(other),
        }
    }
    words
}
