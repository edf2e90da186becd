//! `doctor` reports each privilege from `roles.sql` that the relay's role has lost.

use anyhow::{Result, ensure};

use super::fixture::{Doctor, fixes};
use crate::support::TestEnv;

/// The revoked privilege, the expected finding and the expected fix.
const PRIVILEGES: [[&str; 3]; 14] = [
    ["connect on database {n} from public", "PR-010", "grant connect on database {n} to RELAY_ROLE"],
    ["usage on schema postrider from RELAY_ROLE", "PR-012", "grant usage on schema postrider to RELAY_ROLE"],
    ["select on postrider.relay from RELAY_ROLE", "PR-012", "grant select on postrider.relay to RELAY_ROLE"],
    ["insert on postrider.relay from RELAY_ROLE", "PR-012", "grant insert on postrider.relay to RELAY_ROLE"],
    ["update on postrider.relay from RELAY_ROLE", "PR-012", "grant update on postrider.relay to RELAY_ROLE"],
    ["delete on postrider.relay from RELAY_ROLE", "PR-013", "grant delete on postrider.relay to RELAY_ROLE"],
    [
        "select on postrider.command from RELAY_ROLE",
        "PR-012",
        "grant select on postrider.command to RELAY_ROLE",
    ],
    [
        "delete on postrider.command from RELAY_ROLE",
        "PR-013",
        "grant delete on postrider.command to RELAY_ROLE",
    ],
    [
        "select on postrider.quarantine from RELAY_ROLE",
        "PR-012",
        "grant select on postrider.quarantine to RELAY_ROLE",
    ],
    [
        "insert on postrider.quarantine from RELAY_ROLE",
        "PR-012",
        "grant insert on postrider.quarantine to RELAY_ROLE",
    ],
    [
        "update on postrider.quarantine from RELAY_ROLE",
        "PR-012",
        "grant update on postrider.quarantine to RELAY_ROLE",
    ],
    [
        "delete on postrider.quarantine from RELAY_ROLE",
        "PR-013",
        "grant delete on postrider.quarantine to RELAY_ROLE",
    ],
    [
        "select on postrider.existing from RELAY_ROLE",
        "PR-013",
        "grant select on postrider.existing to RELAY_ROLE",
    ],
    [
        "delete on postrider.existing from RELAY_ROLE",
        "PR-013",
        "grant delete on postrider.existing to RELAY_ROLE",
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
        ensure!(printed == [doctor.env.with_roles(fix).replace("{n}", &name)], "{privilege}: {printed:?}");
        doctor.step(&printed[0]).await?;
        println!("revoke {privilege}: {number}, {}", printed[0]);
    }
    doctor.wait_resolved(&["PR-010", "PR-012", "PR-013"]).await?;
    doctor.env.expect_delivery().await
}
