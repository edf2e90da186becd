//! `doctor` reports each privilege from `roles.sql` that the relay's role has lost.

use anyhow::{Result, ensure};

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
