//! The inbox refuses to write while an administrator has frozen the database or the server, but overrides a role's default.

use anyhow::Result;
use postrider_inbox::INBOX_SQL;
use testenv::{LIMIT, Postgres, PostgresOptions, Sql, eventually};
use tokio_postgres::error::SqlState;

const SETTING: &str = "default_transaction_read_only";
const CLAIM: &str = "inbox_claim('worker', 'E-1')";
/// The consumers' calls that write.
const CALLS: [&str; 11] = [
    CLAIM,
    "inbox_claim('worker', 'E-1', aggregate => 'order/1', seq => 1)",
    "inbox_claim_in_order('worker', 'E-1')",
    "inbox_claim_guarded('q', false, 'worker', '', false, 'E-1', repeat('ab', 32), null, null, null, false, 0, 0, 0)",
    "inbox_record_failure('worker', 'E-1', 'no paper')",
    "inbox_start_in_order('worker', 'E-1', 'order/1')",
    "inbox_defer('worker', 'E-1', 'body', '{}', '1 day', 'failed')",
    "inbox_take('worker')",
    "inbox_settle(1, 1, '1 day')",
    "inbox_begin('worker', 'E-1')",
    "inbox_prune('30 days')",
];

/// Makes a call in a transaction like those of the libraries.
async fn is_refused(session: &Sql, call: &str) -> Result<bool> {
    let result = session.batch_execute(&format!("begin read write; select postrider.{call}")).await;
    session.batch_execute("rollback").await?;
    match result {
        Ok(()) => Ok(false),
        Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test]
async fn only_a_read_only_default_of_the_database_or_the_server_stops_the_inbox() -> Result<()> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let admin = server.connect("postgres").await?;
    admin.batch_execute(INBOX_SQL).await?;
    admin.batch_execute("create role worker login password 'secret' in role postrider_consumer").await?;
    admin.batch_execute(&format!("set {SETTING} = off")).await?;
    let connect = async || Sql::connect(&server.url("worker", "secret", "postgres")).await;

    for (settings, is_frozen) in [
        (&[("database postgres", "on")][..], true),
        (&[("database postgres", "'TRUE'")], true),
        (&[("role all", "on")], true),
        (&[("database postgres", "on"), ("role worker", "on")], true),
        (&[("database template1", "on"), ("role worker", "on")], false),
        (&[("role worker", "on")], false),
        (&[("role worker in database postgres", "on")], false),
        (&[("database postgres", "on"), ("role worker", "off")], false),
        (&[("role all", "on"), ("database postgres", "off"), ("role worker", "on")], false),
    ] {
        for (object, value) in settings {
            admin.batch_execute(&format!("alter {object} set {SETTING} = {value}")).await?;
        }
        let session = connect().await?;
        for call in CALLS {
            assert_eq!(is_refused(&session, call).await?, is_frozen, "{call} with {settings:?}");
        }
        for (object, _) in settings {
            admin.batch_execute(&format!("alter {object} reset {SETTING}")).await?;
        }
        assert!(!is_refused(&session, CLAIM).await?, "a session that has outlived {settings:?}");
    }

    let session = connect().await?;
    for (value, is_frozen) in [("on", true), ("off", false)] {
        admin.batch_execute(&format!("alter system set {SETTING} = {value}")).await?;
        admin.batch_execute("select pg_reload_conf()").await?;
        eventually(format!("the server's setting to be {value}"), LIMIT, async || {
            Ok((is_refused(&session, CLAIM).await? == is_frozen).then_some(()))
        })
        .await?;
    }
    Ok(())
}
