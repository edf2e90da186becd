//! `doctor` reports each privilege from `roles.sql` that the relay's role has lost, and logins that have too many.

use anyhow::{Result, ensure};
use testenv::{Postgres, PostgresOptions};

use super::fixture::{Doctor, fixes};
use crate::support::TestEnv;

/// The revoked privilege, the expected finding and the expected fix.
const PRIVILEGES: [[&str; 3]; 14] = [
    ["connect on database {n} from public", "PR-010", "grant connect on database {n} to postrider_relay"],
    [
        "usage on schema postrider from postrider_relay",
        "PR-012",
        "grant usage on schema postrider to postrider_relay",
    ],
    [
        "select on postrider.relay from postrider_relay",
        "PR-012",
        "grant select on postrider.relay to postrider_relay",
    ],
    [
        "insert on postrider.relay from postrider_relay",
        "PR-012",
        "grant insert on postrider.relay to postrider_relay",
    ],
    [
        "update on postrider.relay from postrider_relay",
        "PR-012",
        "grant update on postrider.relay to postrider_relay",
    ],
    [
        "delete on postrider.relay from postrider_relay",
        "PR-013",
        "grant delete on postrider.relay to postrider_relay",
    ],
    [
        "select on postrider.command from postrider_relay",
        "PR-012",
        "grant select on postrider.command to postrider_relay",
    ],
    [
        "delete on postrider.command from postrider_relay",
        "PR-013",
        "grant delete on postrider.command to postrider_relay",
    ],
    [
        "select on postrider.quarantine from postrider_relay",
        "PR-012",
        "grant select on postrider.quarantine to postrider_relay",
    ],
    [
        "insert on postrider.quarantine from postrider_relay",
        "PR-012",
        "grant insert on postrider.quarantine to postrider_relay",
    ],
    [
        "update on postrider.quarantine from postrider_relay",
        "PR-012",
        "grant update on postrider.quarantine to postrider_relay",
    ],
    [
        "delete on postrider.quarantine from postrider_relay",
        "PR-013",
        "grant delete on postrider.quarantine to postrider_relay",
    ],
    [
        "select on postrider.existing from postrider_relay",
        "PR-013",
        "grant select on postrider.existing to postrider_relay",
    ],
    [
        "delete on postrider.existing from postrider_relay",
        "PR-013",
        "grant delete on postrider.existing to postrider_relay",
    ],
];

#[tokio::test]
async fn each_revoked_privilege_is_reported() -> Result<()> {
    let mut doctor = Doctor::new(TestEnv::new("doctor grants").await?);
    let name = doctor.env.name().to_owned();
    for [privilege, number, fix] in PRIVILEGES {
        doctor.step(&format!("revoke {privilege}")).await?;
        let found = doctor.findings().await?;
        let matching: Vec<_> = found.iter().filter(|finding| finding["number"] == number).collect();
        ensure!(matching.len() == 1, "{privilege}: {found:#?}");
        let printed = fixes(matching[0]);
        ensure!(printed == [fix.replace("{n}", &name)], "{privilege}: {printed:?}");
        doctor.step(&printed[0]).await?;
        println!("revoke {privilege}: {number}, {}", printed[0]);
    }
    doctor.wait_resolved(&["PR-010", "PR-012", "PR-013"]).await?;
    doctor.env.expect_delivery().await
}

/// The server is private, because the other tests' databases would report these logins too.
#[tokio::test]
async fn a_writer_of_another_database_is_reported_until_it_cannot_connect() -> Result<()> {
    let server = Postgres::start(PostgresOptions::default()).await?;
    let mut doctor = Doctor::new(TestEnv::on_server(&server, "doctor logins").await?);
    for step in [
        "create role new_app login in role postrider_writer;
         create role own_app login in role postrider_writer;
         create role other_app login in role postrider_writer;
         grant usage on schema public to own_app",
        "create database own_copy owner own_app",
    ] {
        doctor.step(step).await?;
    }
    let found = doctor.findings().await?;
    ensure!(found.iter().all(|finding| finding["number"] != "PR-113"), "{found:#?}");

    doctor.step("create database other owner other_app").await?;
    let finding = doctor.find("PR-113").await?;
    assert_eq!(finding["what"], "logins of other databases may connect to this one (other_app)");
    doctor.step("grant connect on database {n} to own_app, postrider_relay").await?;
    doctor.step("revoke connect on database {n} from public").await?;
    doctor.wait_resolved(&["PR-010", "PR-113"]).await
}
