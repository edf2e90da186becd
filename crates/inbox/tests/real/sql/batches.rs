//! The claims of the libraries: `inbox_claim_guarded` and `inbox_claim_batch`.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::Sql;
use tokio_postgres::error::SqlState;

use super::deferred::{database, text};

/// An id, an aggregate and a sequence number.
type Event = (&'static str, Option<&'static str>, Option<i64>);

const STATE: &str = "
    select concat_ws(':', message_id, status, attempts, queue, content_sha256) from inbox order by message_id;
    select aggregate || ':' || last_seq from inbox_sequence order by aggregate;";

fn hash() -> String {
    "ab".repeat(32)
}

/// Begins a transaction as a library does, with the first message of a batch.
fn open(level: &str, id: &str, start_at_one: bool) -> String {
    format!(
        "begin isolation level {level}; select split_part(inbox_claim_guarded(
            'q', true, 'c', '', {start_at_one}, '{id}', '{}', 'first', null, null, false, 60000, 60000, 60000), '@', 1);",
        hash()
    )
}

fn batch(events: &[Event], start_at_one: bool) -> String {
    let describe =
        |(id, aggregate, seq): &Event| json!({"id": id, "hash": hash(), "aggregate": aggregate, "seq": seq});
    let messages: Value = events.iter().map(describe).collect();
    format!("select '[' || inbox_claim_batch('q', true, 'c', '', {start_at_one}, '{messages}') || ']';")
}

/// Claims the events one after another. Without `postrider.any_isolation`, `inbox_claim_from` takes no shortcut.
async fn claim_singly(sql: &Sql, events: &[Event], start_at_one: bool) -> Result<String> {
    const CLAIM: &str =
        "select inbox_claim_from('q', true, 'c', $1, '', null, $2, $3, $4, decode($5, 'hex'))";
    sql.batch_execute("set local postrider.any_isolation = off").await?;
    let mut verdicts = Vec::new();
    for (id, aggregate, seq) in events {
        sql.batch_execute("savepoint claim").await?;
        let row = sql.query_one(CLAIM, &[id, aggregate, seq, &start_at_one, &hash()]).await;
        match row.map(|row| row.get::<_, String>(0)) {
            Ok(verdict) if ["process", "duplicate", "stale"].contains(&&*verdict) => verdicts.push(verdict),
            _ => {
                sql.batch_execute("rollback to claim").await?;
                break;
            }
        }
    }
    Ok(format!("[{}]", verdicts.join(" ")))
}

#[tokio::test]
async fn a_batch_has_the_verdicts_and_the_rows_of_single_claims() -> Result<()> {
    const EVENTS: [Event; 17] = [
        ("new", Some("plain"), None),
        ("no aggregate", None, None),
        ("next", Some("known"), Some(6)),
        ("second", Some("known"), Some(7)),
        ("same number", Some("known"), Some(6)),
        ("no number", Some("known"), None),
        ("stale", Some("known"), Some(5)),
        ("one", Some("unknown"), Some(1)),
        ("two", Some("unknown"), Some(2)),
        ("done", Some("plain"), None),
        ("changed", Some("plain"), None),
        ("elsewhere", Some("plain"), None),
        ("failed", Some("plain"), None),
        ("leased", Some("plain"), None),
        ("behind", Some("blocked"), None),
        ("", Some("plain"), None),
        ("zero", Some("other"), Some(0)),
    ];
    let (_db, sql) = database("batches").await?;
    let history = format!(
        r"select inbox_claim_from('q', true, 'c', 'done', content_sha256 => '\x{0}', aggregate => 'known', seq => 5);
        select inbox_claim_from('q', true, 'c', 'changed', content => 'other');
        select inbox_claim_from('other', true, 'c', 'elsewhere', content_sha256 => '\x{0}');
        select inbox_record_failure('c', 'failed', 'no paper');
        select inbox_begin('c', 'leased');
        select inbox_defer('c', 'head', '', '', '1 day', 'failed', queue => 'q', aggregate => 'blocked')",
        hash()
    );
    text(&sql, &history).await?;
    let pairs = EVENTS.iter().flat_map(|&first| EVENTS.map(|second| vec![first, second]));
    let runs = [[2, 7, 3, 8], [3, 2, 7, 8], [2, 3, 4, 0], [5, 2, 0, 3], [7, 8, 0, 0]];
    for events in pairs.chain(runs.map(|run| run.map(|index| EVENTS[index]).into())) {
        let has_numbers = events.iter().any(|(_, aggregate, _)| *aggregate == Some("unknown"));
        for start_at_one in [false, true].into_iter().take(1 + usize::from(has_numbers)) {
            let begin = open("read committed", "first", start_at_one);
            let actual =
                text(&sql, &[&begin, &batch(&events, start_at_one), STATE, "rollback"].concat()).await?;
            let first = text(&sql, &begin).await?;
            let others = claim_singly(&sql, &events, start_at_one).await?;
            let state = text(&sql, &[STATE, "rollback"].concat()).await?;
            assert_eq!(actual, [first, others, state].join(" "), "{events:?}, start at one: {start_at_one}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_usual_batch_needs_no_call_for_each_message() -> Result<()> {
    let (_db, sql) = database("set_based").await?;
    let calls = "select pg_stat_get_xact_function_calls('inbox_claim_from'::regproc);";
    let events =
        [("a", Some("x"), Some(4)), ("b", None, None), ("c", Some("x"), Some(5)), ("d", Some("y"), Some(1))];
    text(&sql, "set track_functions = pl; select inbox_claim('c', 'earlier', aggregate => 'x', seq => 3)")
        .await?;
    let claims = [&open("serializable", "first", true), &batch(&events, true), calls];
    assert_eq!(text(&sql, &claims.concat()).await?, "process [process process process process] 1");
    Ok(())
}

#[tokio::test]
async fn a_batch_ends_before_a_message_that_has_to_wait() -> Result<()> {
    let (db, sql) = database("batch_waits").await?;
    let other = db.connect().await?;
    text(&other, "begin; select postrider.inbox_claim('c', 'held', aggregate => 'x', seq => 1)").await?;
    let line = "select inbox_defer('c', 'worn', '', '', '1 day', 'redelivered', queue => 'q'); set role postrider_consumer";
    text(&sql, line).await?;
    // Another transaction has the message or its aggregate, or the queue has a line.
    for waiting in [("held", Some("y"), None), ("follower", Some("x"), Some(2)), ("in line", None, None)] {
        let events = [("before", Some("z"), Some(1)), waiting, ("after", Some("z"), Some(2))];
        let claims = [&open("read committed", "first", false), &batch(&events, false), "show lock_timeout;"];
        assert_eq!(text(&sql, &claims.concat()).await?, "process [process] 0", "{waiting:?}");
        let claimed =
            "reset role; select message_id from inbox where status = 'completed' order by 1; rollback";
        assert_eq!(text(&sql, claimed).await?, "before first", "{waiting:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_copy_that_a_snapshot_lacks_is_a_serialization_failure() -> Result<()> {
    let (db, sql) = database("batch_levels").await?;
    let other = db.connect().await?;
    for level in ["repeatable read", "serializable"] {
        for event in [("copy", Some("x"), None), ("same number", Some("x"), Some(1))] {
            text(&sql, &open(level, "first", false)).await?;
            text(&other, "select postrider.inbox_claim('c', 'copy', aggregate => 'x', seq => 1)").await?;
            let error = sql.batch_execute(&batch(&[event], false)).await.err().context(level)?;
            assert_eq!(error.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{level}: {event:?}");
            text(&sql, "rollback; delete from inbox; delete from inbox_sequence").await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_check_fails_after_a_handler_that_has_undone_the_work_of_another() -> Result<()> {
    let (_db, sql) = database("batch_checks").await?;
    let begin = open("read committed", "first", false) + &batch(&[("second", None, None)], false);
    for (handlers, expected) in [
        (["savepoint a; rollback to a", "savepoint a; rollback to a; release a"], None),
        (["savepoint a", "rollback to a; release a"], Some(SqlState::UNDEFINED_OBJECT)),
        (["select 1", "rollback"], Some(SqlState::INVALID_CURSOR_NAME)),
        (["select 1", "rollback and chain"], Some(SqlState::INVALID_CURSOR_NAME)),
    ] {
        text(&sql, &begin).await?;
        let work = handlers.map(|handler| format!("{handler}; move postrider_batch;")).concat();
        let error = sql.batch_execute(&work).await.err();
        assert_eq!(error.as_ref().and_then(|error| error.code()), expected.as_ref(), "{handlers:?}");
        text(&sql, "rollback").await?;
    }
    Ok(())
}

#[tokio::test]
async fn only_the_library_can_commit_and_its_ticket_tells_whether_it_has() -> Result<()> {
    let (_db, sql) = database("tickets").await?;
    let shared: Value = serde_json::from_str(include_str!("../../commits.json"))?;
    let question = shared["question"].as_str().context("read the question")?;
    let claim = format!(
        "begin; select inbox_claim_guarded('q', true, 'c', '', false, 'a', '{}', null, null, null, true, 1000, 2000, 3000)",
        hash()
    );
    let limits = "show lock_timeout; show statement_timeout; show idle_in_transaction_session_timeout";
    for (ending, expected) in [("commit", "aborted"), ("close postrider_guard; commit", "committed")] {
        let answer = text(&sql, &claim).await?;
        let ticket = answer.strip_prefix("process@").with_context(|| format!("read {answer}"))?;
        assert_eq!(text(&sql, limits).await?, "0 2s 3s");
        assert_eq!(sql.batch_execute(ending).await.is_ok(), expected == "committed");
        assert_eq!(sql.query_one(question, &[&ticket]).await?.get::<_, &str>(0), expected);
    }
    assert_eq!(text(&sql, limits).await?, "0 0 0");
    Ok(())
}
