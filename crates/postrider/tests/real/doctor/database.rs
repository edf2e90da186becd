//! `doctor` findings about the connection, roles and objects of one database on the shared server.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::fixture::{Case, Doctor, PASSWORD};
use crate::support::TestEnv;

const fn case(number: &'static str, setup: &'static [&'static str], after: &'static [&'static str]) -> Case {
    Case::with_printed_fix(number, setup, after)
}

/// The cases run in order, and each leaves the database in a working state.
const CASES: [Case; 34] = [
    Case::with_manual_fix("PR-001", &["configure nothing"], &["restore"]),
    Case::with_manual_fix("PR-002", &["set postgres.url = postgres://u@127.0.0.1:1/d"], &["restore"]),
    Case::with_manual_fix(
        "PR-004",
        &["set postgres.url = {url}", "alter role {role} password 'wr0ng-secret'"],
        &["alter role {role} password 'relay-secret'"],
    ),
    case("PR-005", &["alter role {role} nologin"], &[]),
    case("PR-005", &["alter role {role} connection limit 4"], &[]),
    case("PR-011", &["alter role {role} noreplication"], &[]),
    case("PR-010", &["set postgres.url = {url}?options=-c%20log_statement%3Dall"], &["restore"]),
    case("PR-006", &["set postgres.url = {other}"], &["restore"]),
    case("PR-015", &["drop table postrider.quarantine"], &["roles.sql"]),
    case("PR-016", &["drop table postrider.outbox"], &["roles.sql"]),
    case("PR-017", &["alter table postrider.outbox drop column payload"], &[]),
    case(
        "PR-017",
        &["alter table postrider.outbox drop column id"],
        &["alter table postrider.outbox add primary key (id)"],
    ),
    case(
        "PR-018",
        &["alter publication {n} drop table postrider.outbox", "alter table postrider.outbox set unlogged"],
        &["alter publication {n} add table postrider.outbox"],
    ),
    case(
        "PR-019",
        &[
            "alter table postrider.outbox drop constraint outbox_pkey",
            "create publication {n}_other for table postrider.outbox",
        ],
        &["drop publication {n}_other", "alter table postrider.outbox add primary key (id)"],
    ),
    case("PR-020", &["alter table postrider.outbox replica identity full"], &[]),
    case("PR-021", &["drop publication {n}"], &[]),
    case("PR-022", &["drop publication {n}", "{publish}"], &[]),
    case("PR-023", &["delete from postrider.relay", "drop publication {n}", "{publish}"], &[]),
    case("PR-024", &["alter publication {n} drop table postrider.outbox"], &[]),
    case("PR-024", &["alter publication {n} drop table postrider.command"], &[]),
    case("PR-025", &["alter publication {n} set (publish = 'update')"], &[]),
    case("PR-026", &["alter publication {n} set table postrider.outbox (id), postrider.command"], &[]),
    case(
        "PR-027",
        &[
            "create table postrider.parts (like postrider.outbox) partition by list (aggregate_type)",
            "alter publication {n} add table postrider.parts",
            "alter publication {n} set (publish_via_partition_root = false)",
            "set outbox.table = postrider.parts",
        ],
        &["restore", "drop table postrider.parts"],
    ),
    case("PR-028", &["select pg_drop_replication_slot('{n}')"], &[]),
    case(
        "PR-030",
        &["select pg_drop_replication_slot('{n}')", "select pg_create_physical_replication_slot('{n}')"],
        // The fix switched to another slot name. Go back to the original one.
        &[
            "select pg_drop_replication_slot('postrider_{n}')",
            "select pg_drop_replication_slot('{n}')",
            "restore",
            "postrider slot create",
        ],
    ),
    case(
        "PR-032",
        &[
            "select pg_drop_replication_slot('{n}')",
            "select pg_create_logical_replication_slot('{n}', 'pgoutput')",
        ],
        &[],
    ),
    case("PR-033", &["update postrider.relay set system_identifier = '1'"], &[]),
    case("PR-034", &["update postrider.relay set existing_rows = 1, existing_sent = 0"], &[]),
    case(
        "PR-035",
        &[
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('order', '1', 'placed')",
            // An earlier case has rewritten the empty table, which cannot be told from TRUNCATE until a row survives a rewrite.
            "vacuum full postrider.outbox",
            "select pg_drop_replication_slot('{n}')",
            "postrider slot create",
        ],
        &[],
    ),
    case("PR-012", &["revoke update on postrider.quarantine from RELAY_ROLE"], &[]),
    case("PR-012", &["alter table postrider.quarantine enable row level security"], &[]),
    case("PR-013", &["revoke delete on postrider.command from RELAY_ROLE"], &[]),
    // An unreachable management API is a separate finding.
    Case::with_manual_fix("PR-072", &[], &["set rabbitmq.management_url = http://127.0.0.1:1"]),
    case("PR-046", &["restore", "set postgres.url = {url}"], &[]),
];

mod extended {
    use super::*;

    #[tokio::test]
    async fn database_problems_are_found_and_fixed() -> Result<()> {
        let env = TestEnv::new("doctor database").await?;
        let port = env.scope.addresses().postgres_port;
        let (name, role) = (env.name().to_owned(), env.scope.named("role"));
        env.execute(&format!(
            "create role {role} login replication password '{PASSWORD}' in role RELAY_ROLE"
        ))
        .await?;
        let url = env.scope.postgres_url(&role, PASSWORD);
        let mut doctor = Doctor::new(env);
        doctor.define("{other}", url.replace(&format!(":{port}/"), &format!(":{port}/new_")));
        doctor.define(
            "{publish}",
            format!("create publication {name} for table postrider.outbox, postrider.command"),
        );
        doctor.define("{url}", url);
        doctor.define("{role}", role);
        for case in &CASES {
            doctor.check_case(case).await?;
        }
        // The shared server runs without fsync and without a limit for the WAL, and nothing prunes the outbox.
        let left = doctor.findings().await?;
        let others = |finding: &&Value| {
            finding["level"] != "note"
                && ["PR-038", "PR-043", "PR-141"].iter().all(|number| finding["number"] != *number)
        };
        ensure!(left.iter().filter(others).count() == 0, "{left:#?}");
        doctor.env.expect_delivery().await
    }
}
