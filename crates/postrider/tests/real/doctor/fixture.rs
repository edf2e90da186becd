//! Runs scripted steps that cause a problem, and applies the fixes that `doctor` prints.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::authority::{Authority, CertificateSpec, KeyKind, Validity};
use testenv::process::{Account, WorkDir};
use testenv::relay::Program;
use testenv::{Certificates, Ctl};

use super::documented_fixes;
use crate::support::{BINARY, LIMIT, TestEnv, command, expect};

pub(crate) const PASSWORD: &str = "relay-secret";

/// How to cause and resolve one finding.
pub(crate) struct Case {
    pub(crate) number: &'static str,
    /// Steps that cause the finding. See [`Doctor::step`] for the syntax.
    pub(crate) setup: &'static [&'static str],
    /// Steps to run after the printed fixes, when those are missing or only diagnostic.
    pub(crate) manual_fix: &'static [&'static str],
    /// Steps that restore the state which the next case expects.
    pub(crate) after: &'static [&'static str],
}

impl Case {
    /// A finding that its printed fix resolves.
    pub(crate) const fn with_printed_fix(
        number: &'static str,
        setup: &'static [&'static str],
        after: &'static [&'static str],
    ) -> Self {
        Self { number, setup, manual_fix: &[], after }
    }

    /// A finding that needs additional steps.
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
    /// The current configuration. The `restore` step resets it to `baseline`.
    pub(crate) program: Program,
    baseline: Program,
    ctl: Ctl,
    management_port: Option<String>,
    /// Placeholders in steps, such as `{n}` for the test's name, and their values.
    placeholders: Vec<(String, String)>,
}

impl Doctor {
    pub(crate) fn new(env: TestEnv) -> Self {
        let (program, ctl) = (env.program.clone(), env.scope.ctl().clone());
        let placeholders = vec![
            ("{n}".to_owned(), env.name().to_owned()),
            ("<the password that is configured>".to_owned(), PASSWORD.to_owned()),
        ];
        Self { baseline: program.clone(), program, ctl, management_port: None, placeholders, env }
    }

    /// Defines a placeholder for later steps.
    pub(crate) fn define(&mut self, placeholder: &str, value: impl Into<String>) {
        self.placeholders.push((placeholder.to_owned(), value.into()));
    }

    /// Sets a configuration key that `restore` keeps.
    pub(crate) fn configure(&mut self, key: &str, value: &str) {
        self.baseline = self.baseline.clone().set(key, value);
        self.program = self.baseline.clone();
    }

    /// Points `doctor` and `rabbitmqadmin` at a management API.
    pub(crate) fn with_management(&mut self, url: &str) {
        self.management_port = url.rsplit(':').next().map(str::to_owned);
        self.configure("rabbitmq.management_url", url);
        self.env.admin = self.env.admin.clone().set("rabbitmq.management_url", url);
    }

    /// Runs `doctor` and returns the findings whose level is not `ok`.
    pub(crate) async fn findings(&self) -> Result<Vec<Value>> {
        let printed = command(&self.program, "doctor --json").await?;
        let all: Vec<Value> =
            serde_json::from_str(&printed.stdout).with_context(|| format!("read {printed}"))?;
        let errors = all.iter().any(|finding| finding["level"] == "error");
        ensure!(printed.code == Some(i32::from(errors)), "expected exit code 1 for errors only: {printed}");
        Ok(all.into_iter().filter(|finding| finding["level"] != "ok").collect())
    }

    /// Replaces `last` with new findings. Repeated runs are spaced out, because `doctor` is expensive.
    async fn refresh(&self, last: &mut Option<Vec<Value>>) -> Result<()> {
        if last.is_some() {
            tokio::time::sleep(std::time::Duration::from_millis(700)).await;
        }
        *last = Some(self.findings().await?);
        Ok(())
    }

    /// Waits for a finding, and compares its fix with the manual. Some findings appear only when the management API
    /// refreshes its statistics, every five seconds.
    pub(crate) async fn find(&self, number: &str) -> Result<Value> {
        let mut last = None;
        let found = testenv::eventually(format!("doctor to find {number}"), LIMIT, async || {
            self.refresh(&mut last).await?;
            Ok(last.iter().flatten().find(|finding| finding["number"] == number).cloned())
        });
        let finding = found.await.with_context(|| format!("{last:#?}"))?;
        documented_fixes::compare(&documented_fixes::manual()?, number, &fixes(&finding))?;
        Ok(finding)
    }

    /// Waits until `doctor` reports none of these findings.
    pub(crate) async fn wait_resolved(&self, numbers: &[&str]) -> Result<()> {
        let mut last = None;
        let gone = testenv::eventually(format!("doctor to find no {numbers:?}"), LIMIT, async || {
            self.refresh(&mut last).await?;
            let found = |number: &&str| last.iter().flatten().any(|finding| finding["number"] == *number);
            Ok((!numbers.iter().any(found)).then_some(()))
        });
        gone.await.with_context(|| format!("{last:#?}"))
    }

    /// Causes the finding, applies its fixes and checks that it disappears.
    pub(crate) async fn check_case(&mut self, case: &Case) -> Result<()> {
        for step in case.setup {
            self.step(step).await?;
        }
        let finding = self.find(case.number).await?;
        let fixes = fixes(&finding);
        ensure!(!(fixes.is_empty() && case.manual_fix.is_empty()), "expected a fix: {finding}");
        let manual_fix = case.manual_fix.iter().map(|step| (*step).to_owned());
        for step in fixes.into_iter().chain(manual_fix) {
            self.step(&step).await.with_context(|| format!("the fix for {finding}"))?;
        }
        self.wait_resolved(&[case.number]).await?;
        println!("{}: {}", case.number, finding["what"].as_str().unwrap_or_default());
        for step in case.after {
            self.step(step).await?;
        }
        Ok(())
    }

    /// Runs one step, which is one of:
    ///
    /// - a `postrider`, `psql` or RabbitMQ command line
    /// - `set KEY = VALUE`, which changes the configuration
    /// - `time 4095-12-20`, which changes the date that `doctor` sees
    /// - `configure nothing`, which clears the configuration
    /// - `restore`, which undoes the previous three
    /// - `roles.sql`, which runs that file
    /// - any other text, which is run as SQL by the superuser
    pub(crate) async fn step(&mut self, step: &str) -> Result<()> {
        let step = self
            .placeholders
            .iter()
            .fold(step.to_owned(), |step, (placeholder, value)| step.replace(placeholder, value));
        let (first, rest) = step.split_once(' ').unwrap_or((&step, ""));
        let result = match first {
            "restore" => {
                self.program = self.baseline.clone();
                Ok(())
            }
            "configure" => {
                self.program = Program::new(BINARY);
                Ok(())
            }
            "roles.sql" => self.env.grant().await,
            "set" => self.set(rest),
            "postrider" if rest == "run" => self.env.expect_delivery().await,
            "postrider" => expect(&self.env.admin, rest, 0).await.map(drop),
            "rabbitmqctl" | "rabbitmq-diagnostics" => {
                let args = split_arguments(rest);
                let args: Vec<_> = args.iter().map(String::as_str).collect();
                self.ctl.run_program(first, &args).await.map(drop)
            }
            "printf" => self.import_definitions(&split_arguments(rest)[1]).await,
            "rabbitmqadmin" => {
                let port = self.management_port.as_deref().context("reach the management API")?;
                shell(&format!("rabbitmqadmin --port={port} {rest}"), &[])
            }
            "psql" => {
                let port = self.env.scope.addresses().postgres_port.to_string();
                let login =
                    [("PGHOST", "127.0.0.1"), ("PGUSER", "postgres"), ("PGPASSWORD", "superuser-secret")];
                shell(&step, &[&login[..], &[("PGPORT", &port)]].concat())
            }
            "time" => self.set_clock(rest),
            _ => self.env.execute(&step).await,
        };
        result.with_context(|| format!("run the step {step:?}"))
    }

    /// Runs `printf %s JSON | rabbitmqctl import_definitions`. The JSON goes through a file, because [`Ctl`] does not
    /// connect stdin.
    async fn import_definitions(&self, json: &str) -> Result<()> {
        let directory = WorkDir::create("definitions", Account::find("rabbitmq")?)?;
        let file = directory.write("definitions.json", json)?;
        self.ctl.run(&["import_definitions", &file.to_string_lossy()]).await.map(drop)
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

/// Replaces a server's certificate files with ones issued by a new authority.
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

    pub(crate) fn install(&self, life: Validity) -> Result<()> {
        let names = &["localhost", "127.0.0.1"];
        let spec = CertificateSpec { common_name: "localhost", names, life, key: KeyKind::P256 };
        self.files.replace(&self.authority.issue(&spec)?)
    }
}

/// The commands that a finding suggests.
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

/// Splits a command line at spaces outside single quotes.
fn split_arguments(line: &str) -> Vec<String> {
    let (mut args, mut quoted) = (vec![String::new()], false);
    for character in line.chars() {
        match character {
            '\'' => quoted = !quoted,
            ' ' if !quoted => args.push(String::new()),
            other => args.last_mut().expect("the list is never empty").push(other),
        }
    }
    args
}
