//! `doctor` findings about server settings and WAL retention, on a private PostgreSQL 18 server, and about the
//! server's release.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use testenv::authority::Validity;
use testenv::{Postgres, PostgresOptions, Stop, Tls, install};

use super::fixture::{Case, Doctor, Renewal, fixes};
use crate::support::{TestEnv, expect};

/// Findings that one `doctor --fix` script resolves, except for the last, which needs a replication
/// connection.
const TOGETHER: [&str; 6] = ["PR-039", "PR-040", "PR-041", "PR-043", "PR-046", "PR-048"];

/// The cases run in order. Those that depend on the amount of retained WAL start with a new slot.
const CASES: [Case; 6] = [
    Case::with_printed_fix(
        "PR-151",
        &["postrider init --inbox", "alter system set track_activities = off", "{reload}"],
        &[],
    ),
    Case::with_printed_fix("PR-038", &["alter system reset max_slot_wal_keep_size", "{reload}"], &[]),
    Case {
        number: "PR-036",
        setup: &["{drop}", "{create}", "{keep} = '64MB'", "{reload}", "{wal}", "{wal}", "{wal}"],
        // The server releases WAL one checkpoint after the last one that the relay has read.
        manual_fix: &["checkpoint", "postrider run", "checkpoint"],
        after: &["{keep} = '50GB'", "{reload}"],
    },
    Case::with_printed_fix(
        "PR-037",
        &["{drop}", "{create}", "{keep} = '32MB'", "{reload}", "{wal}", "{wal}", "{wal}", "{wal}"],
        &[],
    ),
    Case::with_printed_fix(
        "PR-029",
        &["{keep} = '1MB'", "{reload}", "{wal}", "{wal}", "checkpoint"],
        &["{keep} = '50GB'", "{reload}"],
    ),
    Case::with_printed_fix(
        "PR-031",
        &[
            "select pg_drop_replication_slot('{n}')",
            "delete from postrider.relay",
            "select pg_create_logical_replication_slot('{n}', 'pgoutput')",
        ],
        &[],
    ),
];

async fn server() -> Result<Postgres> {
    let bin = tokio::task::spawn_blocking(install::postgres_18).await.context("find PostgreSQL 18")??;
    let settings = [("max_prepared_transactions", "2"), ("wal_init_zero", "off"), ("max_wal_size", "4GB")];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Postgres::start(PostgresOptions {
        bin: Some(bin),
        tls: Tls::Offered,
        settings,
        ..PostgresOptions::default()
    })
    .await
}

/// Causes several findings and pipes the output of `doctor --fix` into psql, with all statements uncommented.
async fn check_fix_script(doctor: &mut Doctor) -> Result<()> {
    for step in [
        "alter system set fsync = off",
        "alter system set wal_sender_timeout = 0",
        "alter system set idle_replication_slot_timeout = '1d'",
        "{keep} = '2GB'",
        "{reload}",
        "select pg_create_physical_replication_slot('standby', true)",
        "{drop}",
        "{create} --no-failover",
        "checkpoint",
        "{wal}",
        "{wal}",
        "{wal}",
        "{wal}",
        "{wal}",
        "{wal}",
    ] {
        doctor.step(step).await?;
    }
    // This finding takes longest to appear.
    doctor.find("PR-043").await?;
    let (found, mut commands) = (doctor.findings().await?, Vec::new());
    for number in TOGETHER {
        let finding = found.iter().find(|finding| finding["number"] == number);
        let finding = finding.with_context(|| format!("find {number}: {found:#?}"))?;
        println!("{number}: {}", finding["what"].as_str().unwrap_or_default());
        commands.extend(fixes(finding).into_iter().filter(|fix| fix.starts_with("psql ")));
    }
    let (script, _) = expect(&doctor.program, "doctor --fix", 0).await?;
    ensure!(!script.contains("\nalter system"), "server settings must need a decision: {script}");
    let script = script.replace("-- decide, then run: ", "");
    let mut psql = Command::new("psql")
        .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", &doctor.env.scope.admin_url()])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .context("start psql")?;
    psql.stdin.take().context("write to psql")?.write_all(script.as_bytes()).context("write to psql")?;
    ensure!(psql.wait().context("wait for psql")?.success(), "run {script}");
    for command in commands {
        doctor.step(&command).await?;
    }
    doctor.wait_resolved(&TOGETHER).await?;
    // Delivery would stop if the slot had to wait for a physical slot that no standby uses.
    let ahead = found.iter().find(|finding| finding["number"] == "PR-047").context("find PR-047")?;
    ensure!(fixes(ahead).is_empty(), "{ahead}");
    doctor.step("select pg_drop_replication_slot('standby')").await?;
    Ok(())
}

async fn check_certificate_expiry(doctor: &mut Doctor, server: &Postgres) -> Result<()> {
    let url = doctor.env.relay_url();
    doctor.step(&format!("set postgres.url = {url}?sslmode=require")).await?;
    doctor.wait_resolved(&["PR-007"]).await?;
    let renewal = Renewal::new(server.certificates().context("find the server's certificates")?)?;
    renewal.install(Validity::Short)?;
    doctor.step("{reload}").await?;
    let finding = doctor.find("PR-007").await?;
    ensure!(finding["side"] == "postgres", "{finding}");
    renewal.install(Validity::Long)?;
    for fix in fixes(&finding) {
        doctor.step(&fix).await?;
    }
    doctor.wait_resolved(&["PR-007"]).await?;
    doctor.step("restore").await
}

/// Checks settings that need a restart, first on a self-hosted server and then on one that looks like Amazon
/// RDS.
async fn check_restart_settings(doctor: &mut Doctor, server: &mut Postgres) -> Result<()> {
    restrict_replication(doctor, server).await?;
    let finding = doctor.find("PR-014").await?;
    let [set, init] = &fixes(&finding)[..] else { bail!("find two steps: {finding}") };
    doctor.step(set).await?;
    restart(doctor, server).await?;
    doctor.step(init).await?;
    doctor.wait_resolved(&["PR-014"]).await?;
    let mut relay = doctor.env.start_relay().await?;
    let finding = doctor.find("PR-042").await?;
    relay.expect_drain().await?;
    for fix in fixes(&finding) {
        doctor.step(&fix).await?;
    }
    restart(doctor, server).await?;
    let mut relay = doctor.env.start_relay().await?;
    doctor.wait_resolved(&["PR-042"]).await?;
    relay.expect_drain().await?;

    server.configure(&[("rds.logical_replication", "off")])?;
    restrict_replication(doctor, server).await?;
    let finding = doctor.find("PR-014").await?;
    let fix = "set rds.logical_replication = 1 in the DB parameter group";
    ensure!(fixes(&finding) == [fix, "postrider init"], "{finding}");
    // Simulate the effect of that RDS parameter.
    doctor.step("alter system set wal_level = 'logical'").await?;
    restart(doctor, server).await?;
    doctor.step("postrider slot create").await?;
    let mut relay = doctor.env.start_relay().await?;
    let finding = doctor.find("PR-042").await?;
    ensure!(fixes(&finding) == ["set max_wal_senders = 20 in the DB parameter group"], "{finding}");
    relay.expect_drain().await
}

/// Drops the slot and restarts the server without logical decoding and with a single walsender.
async fn restrict_replication(doctor: &mut Doctor, server: &mut Postgres) -> Result<()> {
    for step in [
        "postrider slot drop --yes",
        "alter system set wal_level = 'replica'",
        "alter system set max_wal_senders = 1",
    ] {
        doctor.step(step).await?;
    }
    restart(doctor, server).await
}

async fn restart(doctor: &mut Doctor, server: &mut Postgres) -> Result<()> {
    server.restart(Stop::Fast).await?;
    doctor.env.sql = doctor.env.scope.connect().await?;
    Ok(())
}

/// The tests have no server with a known fault, so the catalog of one database is changed to report such a release.
#[tokio::test]
async fn a_release_with_a_known_fault_causes_a_warning() -> Result<()> {
    let doctor = Doctor::new(TestEnv::new("doctor release").await?);
    doctor
        .env
        .sql
        .batch_execute("alter function pg_catalog.current_setting(text) rename to real_setting")
        .await?;
    let report_release = |release: &str| {
        format!(
            "create or replace function pg_catalog.current_setting(text) returns text language sql stable
             return case when $1 = 'server_version' then '{release}' else real_setting($1) end"
        )
    };
    doctor.env.sql.batch_execute(&report_release("15.12")).await?;
    let finding = doctor.find("PR-152").await?;
    ensure!(finding.to_string().contains("upgrade the server to 15.14"), "{finding}");
    let mut relay = doctor.env.start_relay().await?;
    relay.expect_drain().await?;
    ensure!(relay.log_text().contains("PostgreSQL 15.12 has a known fault"), "{}", relay.log_text());

    doctor.env.sql.batch_execute(&report_release("15.14")).await?;
    doctor.wait_resolved(&["PR-152"]).await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn server_problems_are_found_and_fixed() -> Result<()> {
        let mut server = server().await?;
        let mut doctor = Doctor::new(TestEnv::on_server(&server, "doctor server").await?);
        doctor.define("{keep}", "alter system set max_slot_wal_keep_size");
        doctor.define("{wal}", "select pg_logical_emit_message(false, '', ''), pg_switch_wal()");
        doctor.define("{reload}", "select pg_reload_conf()");
        doctor.define("{drop}", "postrider slot drop --yes");
        doctor.define("{create}", "postrider slot create");
        // A freshly initialised server has no errors, but is safe only once its WAL and its outbox are limited.
        let (printed, _) = expect(&doctor.program, "doctor", 0).await?;
        ensure!(printed.ends_with("a relay can run; warnings: 2\n"), "{printed}");
        for step in ["{keep} = '50GB'", "{reload}", "postrider prune --older-than 7d --yes"] {
            doctor.step(step).await?;
        }
        let (printed, _) = expect(&doctor.program, "doctor", 0).await?;
        ensure!(printed.ends_with("a relay can run safely\n"), "{printed}");

        // Transactions are reported after they have been open for a minute, so open them early.
        let forgotten = doctor.env.scope.connect().await?;
        check_fix_script(&mut doctor).await?;
        forgotten.batch_execute("begin; create table open (id int)").await?;
        doctor.step("begin; create table prepared (id int); prepare transaction 'forgotten'").await?;

        check_certificate_expiry(&mut doctor, &server).await?;
        for number in ["PR-044", "PR-045"] {
            let finding = doctor.find(number).await?;
            let (script, _) = expect(&doctor.program, "doctor --fix", 0).await?;
            for fix in fixes(&finding) {
                ensure!(script.contains(&format!("-- decide, then run: {fix};\n")), "{script}");
                doctor.step(&fix).await?;
            }
            doctor.wait_resolved(&[number]).await?;
        }
        for case in &CASES {
            doctor.check_case(case).await?;
        }
        doctor.env.expect_delivery().await?;
        check_restart_settings(&mut doctor, &mut server).await?;
        doctor.env.expect_delivery().await
    }
}
