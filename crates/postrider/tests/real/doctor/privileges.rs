//! The role of `roles.sql` has each right that it needs, and `doctor` names each that is taken away.

use anyhow::{Result, ensure};

use super::fixture::{Doctor, fixes};
use crate::support::TestEnv;

/// What is taken away, the finding, and the one statement that is printed.
const RIGHTS: [[&str; 3]; 14] = [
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
async fn each_right_that_is_taken_away_is_named() -> Result<()> {
    let mut doctor = Doctor::new(TestEnv::new("doctor grants").await?);
    let name = doctor.env.name().to_owned();
    for [right, number, fix] in RIGHTS {
        doctor.step(&format!("revoke {right}")).await?;
        let found = doctor.findings().await?;
        let about: Vec<_> = found.iter().filter(|finding| finding["number"] == number).collect();
        ensure!(about.len() == 1, "{right}: {found:#?}");
        let printed = fixes(about[0]);
        ensure!(printed == [fix.replace("{n}", &name)], "{right}: {printed:?}");
        doctor.step(&printed[0]).await?;
        println!("revoke {right}: {number}, {}", printed[0]);
    }
    doctor.wait_resolved(&["PR-010", "PR-012", "PR-013"]).await?;
    doctor.env.expect_delivery().await
}
