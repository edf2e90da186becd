//! What `sql/inbox_deferred.sql` promises to callers that claim with `serial`.

use anyhow::Result;
use testenv::Sql;
use tokio_postgres::error::SqlState;

use super::deferred::{database, text};
use super::fixture::InboxDatabase;

const HASTEN: &str = "update inbox_deferred set due_at = clock_timestamp() where state = 'retrying';";
const TAKE: &str = "select coalesce(message_id, verdict) from inbox_take('c', 'q', alone => false);";
const STATES: &str = "select message_id || ':' || state from inbox_deferred order by number;";

fn defer(id: &str, reason: &str) -> String {
    format!("select inbox_defer('c', '{id}', '', '', '1 day', nullif('{reason}', ''), queue => 'q');")
}

fn claim(id: &str, taken: &str) -> String {
    format!("select inbox_claim_from('q', true, 'c', '{id}', taken => {taken});")
}

/// Settles the running attempt, as if it had taken this long.
fn settle(reason: &str, seconds: u32) -> String {
    format!(
        "update inbox_deferred set taken_at = taken_at - interval '{seconds} s' where running is not null;
         select inbox_settle(number, takes, '1 day', nullif('{reason}', ''))
            from inbox_deferred where running is not null;"
    )
}

async fn replica(db: &InboxDatabase) -> Result<Sql> {
    let sql = db.connect().await?;
    sql.batch_execute("set search_path = postrider; set postrider.any_isolation = on").await?;
    Ok(sql)
}

#[tokio::test]
async fn failed_retries_pause_for_as_long_as_they_have_taken() -> Result<()> {
    let (db, sql) = database("calm").await?;
    text(&sql, &[&defer("a", "failed"), &defer("b", "failed"), HASTEN].concat()).await?;
    // With several workers, a retry delays no delivery.
    let fail = [TAKE, &settle("failed", 60), HASTEN].concat();
    assert_eq!(text(&sql, &fail).await?, "a retrying");
    assert_eq!(text(&sql, &format!("set postrider.serial = on; {fail}")).await?, "b retrying");
    let pause = "select not_before - now() between '50 s' and '61 s' from inbox_turn where priority = -1;";
    assert_eq!(text(&sql, &[pause, TAKE].concat()).await?, "t idle");

    // A message that has not failed does not wait, and its success adds nothing.
    let succeed = [&defer("c", ""), TAKE, &claim("c", "3"), &settle("", 60), pause].concat();
    assert_eq!(text(&sql, &succeed).await?, "retrying c process handled t");

    // After the pause, no second failing retry queues for the lock behind the first.
    text(&sql, "update inbox_turn set not_before = now() - interval '1 hour'").await?;
    let other = replica(&db).await?;
    assert_eq!(text(&other, &format!("begin; {}", claim("other", "0"))).await?, "process");
    assert_eq!(text(&sql, TAKE).await?, "idle");
    text(&other, "rollback").await?;
    // Short failures share one pause.
    let quick = [TAKE, &settle("failed", 0)].concat();
    assert!(!text(&sql, &quick.repeat(2)).await?.contains("idle"));
    Ok(())
}

#[tokio::test]
async fn the_pauses_of_overlapping_retries_do_not_add_up() -> Result<()> {
    let (_db, sql) = database("overlap").await?;
    text(&sql, &[&defer("a", "failed"), &defer("b", "failed"), HASTEN].concat()).await?;
    // Two replicas have taken their messages at once, so the second attempt has included the first.
    assert_eq!(text(&sql, &format!("set postrider.serial = on; {TAKE} {TAKE}")).await?, "a b");
    for (id, seconds) in [("a", 20), ("b", 40)] {
        let fail = format!(
            "update inbox_deferred set taken_at = now() - interval '{seconds} s' where message_id = '{id}';
             select inbox_settle(number, takes, '1 day', 'failed') from inbox_deferred where message_id = '{id}'"
        );
        assert_eq!(text(&sql, &fail).await?, "retrying");
    }
    let pause = "select not_before - now() between '30 s' and '45 s' from inbox_turn where priority = -1";
    assert_eq!(text(&sql, pause).await?, "t");
    Ok(())
}

#[tokio::test]
async fn an_outdated_snapshot_is_a_serialization_failure() -> Result<()> {
    const BEGIN: &str = "begin isolation level repeatable read; select null;";
    let (db, sql) = database("snapshots").await?;
    let (early, late) = (replica(&db).await?, replica(&db).await?);
    let is_refused = async |statement: String| -> Result<bool> {
        let error = early.batch_execute(&statement).await.err();
        early.batch_execute("rollback").await?;
        Ok(error.is_some_and(|error| error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE)))
    };
    // The first round inserts the rows that the second updates.
    for round in 0..2 {
        for (first, second) in [("null", "0"), ("0", "null"), ("0", "0")] {
            let id = format!("{round} {first} {second}");
            text(&early, BEGIN).await?;
            text(&late, &[BEGIN, &claim(&id, first), "commit"].concat()).await?;
            assert!(is_refused(claim("late", second)).await?, "{id}");
            assert!(!is_refused([BEGIN, &claim("late", second)].concat()).await?, "{id}");
        }
    }

    // Deliveries stay parallel, and a batch that has begun continues.
    text(&early, &[BEGIN, &claim("one", "null")].concat()).await?;
    assert_eq!(text(&late, &[BEGIN, &claim("two", "null"), "commit"].concat()).await?, "process");
    assert_eq!(text(&early, &(claim("three", "null") + "commit")).await?, "process");

    // A delivery gives way to a retry that has been taken.
    text(&sql, &[&defer("a", ""), TAKE].concat()).await?;
    assert!(is_refused([BEGIN, &claim("four", "null")].concat()).await?);
    text(&sql, &settle("failed", 0)).await?;
    assert!(!is_refused([BEGIN, &claim("four", "null")].concat()).await?);
    Ok(())
}

#[tokio::test]
async fn redelivered_messages_without_an_aggregate_form_a_line() -> Result<()> {
    let (_db, sql) = database("line").await?;
    let store = [defer("a", "redelivered"), defer("b", "redelivered"), claim("c", "null"), defer("c", "")];
    assert_eq!(text(&sql, &store.concat()).await?, "retrying blocked defer blocked");
    let others = "select inbox_claim_from('q', true, 'c', 'x', aggregate => 'x');
        select inbox_claim_from('q', false, 'c', 'y'); select inbox_claim_from('other', true, 'c', 'z')";
    assert_eq!(text(&sql, others).await?, "process process process");

    // A message leaves the line after its fifth failure, or when it stops.
    let fail = [HASTEN, TAKE, &settle("failed", 0)].concat();
    text(&sql, &fail.repeat(4)).await?;
    assert_eq!(text(&sql, STATES).await?, "a:retrying b:blocked c:blocked");
    assert_eq!(text(&sql, &(fail + STATES)).await?, "a retrying a:retrying b:retrying c:blocked");
    let poison = [TAKE, &settle("poison", 0), STATES].concat();
    assert_eq!(text(&sql, &poison).await?, "b stopped a:retrying b:stopped c:retrying");
    let handle = [TAKE, &claim("c", "3"), &settle("", 0), &claim("d", "null")].concat();
    assert_eq!(text(&sql, &handle).await?, "c process handled process");
    Ok(())
}

#[tokio::test]
async fn a_message_that_crashes_its_process_leaves_the_line() -> Result<()> {
    let (_db, sql) = database("crash in a line").await?;
    text(&sql, &(defer("a", "redelivered") + &defer("b", "redelivered"))).await?;
    text(&sql, &[HASTEN, "select inbox_take('c', 'q');"].concat().repeat(4)).await?;
    assert_eq!(text(&sql, STATES).await?, "a:stopped b:retrying");
    Ok(())
}
