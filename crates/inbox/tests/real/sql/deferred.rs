//! The rules and the cost of `sql/inbox_deferred.sql` that the model test does not cover.

use anyhow::{Context as _, Result};
use postrider_inbox::INBOX_SQL;
use testenv::{Postgres, PostgresOptions, Sql};
use tokio_postgres::SimpleQueryMessage;

use super::fixture::InboxDatabase;

pub(super) async fn database(test: &str) -> Result<(InboxDatabase, Sql)> {
    let db = InboxDatabase::new(test, "").await?;
    let sql = db.connect().await?;
    sql.batch_execute("set search_path = postrider").await?;
    Ok((db, sql))
}

/// The first column of each row, separated by spaces.
pub(super) async fn text(sql: &Sql, statements: &str) -> Result<String> {
    let messages = sql.simple_query(statements).await.with_context(|| format!("run {statements}"))?;
    let cells = messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    Ok(cells.collect::<Vec<_>>().join(" "))
}

fn defer(id: &str, arguments: &str) -> String {
    format!("select inbox_defer('c', '{id}', 'body', '{{}}', '1 day', {arguments});")
}

const FAIL_AGAIN: &str = "update inbox_deferred set due_at = now() where state = 'retrying';
    select inbox_settle(number, attempt, '1 day', 'failed') from inbox_take('c');";

#[tokio::test]
async fn pauses_grow_to_minutes_and_end_with_retry_for() -> Result<()> {
    let (_db, sql) = database("pauses").await?;
    let pause = |range: &str| format!("select due_at - now() between {range} from inbox_deferred");
    assert_eq!(text(&sql, &(defer("a", "'failed'") + &pause("'0.7 s' and '1 min'"))).await?, "retrying t");
    text(&sql, &FAIL_AGAIN.repeat(20)).await?;
    assert_eq!(text(&sql, &(FAIL_AGAIN.to_owned() + &pause("'2 min' and '5 min'"))).await?, "retrying t");
    let age = |age: &str| {
        format!("update inbox_deferred set failing_since = now() - interval '{age}'; {FAIL_AGAIN}")
    };
    assert_eq!(text(&sql, &(age("23:59") + &pause("'0 s' and '61 s'"))).await?, "retrying t");
    assert_eq!(text(&sql, &age("24:00")).await?, "stopped");
    assert_eq!(text(&sql, &format!("select inbox_retry(1); {FAIL_AGAIN}")).await?, "retrying retrying");
    Ok(())
}

#[tokio::test]
async fn a_role_for_backups_can_read_the_tables_that_an_upgrade_adds() -> Result<()> {
    const ADDED: &str = "select string_agg(tablename, ', ') from pg_tables
        where schemaname = 'postrider' and tablename <> all ('{inbox, inbox_sequence, inbox_window,
            inbox_suspect, inbox_deferred, inbox_discarded_seq, inbox_limit, inbox_usage}')";
    let (db, sql) = database("backups").await?;
    let (backup, operator, added) = (db.scope.named("b"), db.scope.named("o"), text(&sql, ADDED).await?);
    let before = format!(
        "drop table {added} cascade; create role {backup}; create role {operator};
         grant select on all tables in schema postrider to {backup};
         grant select on inbox_deferred, inbox_discarded_seq to {operator}"
    );
    text(&sql, &before).await?;
    text(&sql, INBOX_SQL).await?;
    let readable = format!(
        "select bool_and(has_table_privilege('{backup}', 'postrider.' || tablename, 'select')) || ' ' ||
            count(*) filter (where has_table_privilege('{operator}', 'postrider.' || tablename, 'select'))
         from pg_tables where schemaname = 'postrider'"
    );
    // Every role may read inbox_outbox.
    assert_eq!(text(&sql, &readable).await?, "true 3");
    Ok(())
}

#[tokio::test]
async fn an_attempt_that_crashes_the_server_is_counted() -> Result<()> {
    let mut options = PostgresOptions { fsync: false, ..PostgresOptions::default() };
    // Nothing but a commit writes the WAL before the crash.
    options.settings.push(("wal_writer_delay".to_owned(), "10s".to_owned()));
    options.settings.push(("synchronous_commit".to_owned(), "on".to_owned()));
    let server = Postgres::start(options).await?;
    let sql = server.connect("postgres").await?;
    text(&sql, &format!("{INBOX_SQL}; set search_path = postrider; {}", defer("a", "'failed'"))).await?;
    text(&sql, "update inbox_deferred set due_at = now()").await?;
    assert_eq!(text(&sql, "select attempt from inbox_take('c')").await?, "1");
    server.crash().await?;
    let settle = "select postrider.inbox_settle(1, 1, '1 day', 'failed');
        select attempts from postrider.inbox_deferred";
    let sql = server.connect("postgres").await?;
    assert_eq!(text(&sql, settle).await?, "retrying 2");
    Ok(())
}

#[tokio::test]
async fn an_early_message_continues_when_all_its_unusable_predecessors_are_discarded() -> Result<()> {
    let (_db, sql) = database("unusable predecessors").await?;
    text(&sql, "select inbox_claim('c', 'a', content => 'other', aggregate => 'x', seq => 1)").await?;
    let stored = [
        defer("a", "'mismatch', aggregate => 'x', seq => 2"),
        defer("", "aggregate => 'x', seq => 3"),
        defer("d", "'early', aggregate => 'x', seq => 4"),
    ];
    assert_eq!(text(&sql, &stored.concat()).await?, "stopped stopped retrying");
    let expire =
        "update inbox_deferred set due_at = now(), failing_since = now() - interval '1 day' where seq = 4;
        select inbox_settle(number, attempt, '1 day', 'early') from inbox_take('c')";
    assert_eq!(text(&sql, expire).await?, "stopped");

    for (number, state) in [(1, "stopped"), (2, "retrying")] {
        assert_eq!(text(&sql, &format!("select inbox_discard({number})")).await?, "discarded");
        assert_eq!(text(&sql, "select state from inbox_deferred where seq = 4").await?, state);
    }
    let retry = "select inbox_claim_in_order('c', message_id, aggregate => 'x', seq => 4, taken => number)
        from inbox_take('c')";
    assert_eq!(text(&sql, retry).await?, "process");
    Ok(())
}

#[tokio::test]
async fn only_the_consumer_of_its_queue_retries_a_message() -> Result<()> {
    let (_db, sql) = database("queues").await?;
    text(&sql, &defer("a", "queue => 'payments', aggregate => repeat(md5('x'), 1000)")).await?;
    let takes = "select verdict from inbox_take('c'); select verdict from inbox_take('other', 'payments');
        select verdict from inbox_take('c', 'payments')";
    assert_eq!(text(&sql, takes).await?, "idle idle retry");
    Ok(())
}

#[tokio::test]
async fn a_queue_adopts_the_messages_of_its_partitions() -> Result<()> {
    let (_db, sql) = database("partitions").await?;
    let store = |queue: &str| defer(queue, &format!("queue => '{queue}'"));
    text(&sql, &["a.b", "a.b.3", "a.b.12", "a.b.eu", "a.b.2026", "a-b.1"].map(store).concat()).await?;
    let adopt = "set local role postrider_consumer; select inbox_adopt_partitions('c', 'a.b');";
    assert_eq!(text(&sql, &adopt.repeat(2)).await?, "2 0");
    // A process that reads a single partition can still be running, or can come back.
    text(&sql, &store("a.b.0")).await?;
    assert_eq!(text(&sql, "select message_id from inbox_take('c', 'a.b.1')").await?, "a.b");
    let queues = text(&sql, "select queue from inbox_deferred order by number").await?;
    assert_eq!(queues, "a.b a.b a.b a.b.eu a.b.2026 a-b.1 a.b");
    Ok(())
}

#[tokio::test]
async fn a_large_backlog_is_adopted_in_several_calls() -> Result<()> {
    let (_db, sql) = database("large adoption").await?;
    let adopt = "
        insert into inbox_deferred (consumer, queue, source, rank, state, bytes, content_sha256, properties, body)
        select 'c', 'q.1', '', 0, 'blocked', 0, '', '', '' from generate_series(1, 11000);
        select inbox_adopt_partitions('c', 'q')";
    assert_eq!(text(&sql, adopt).await?, "5000");
    let mut bookmark: Option<String> = None;
    for verdict in ["again", "again", "idle"] {
        let taken = sql.query_one("select * from inbox_take('c', 'q', bookmark => $1)", &[&bookmark]).await?;
        assert_eq!(taken.get::<_, &str>("verdict"), verdict);
        bookmark = taken.get("bookmark");
    }
    assert_eq!(text(&sql, "select distinct queue from inbox_deferred").await?, "q");
    Ok(())
}

#[tokio::test]
async fn a_process_is_warned_of_messages_that_it_does_not_retry() -> Result<()> {
    let (_db, sql) = database("stranded").await?;
    text(&sql, &format!("set role postrider_consumer; {}", defer("a", "'poison', queue => 'old'"))).await?;
    assert_eq!(text(&sql, "select inbox_stranded('c', 'old'); select inbox_stranded('other')").await?, "");
    for (queue, advice) in [("null", "run_due"), ("'new'", "Renaming a queue")] {
        let warning = text(&sql, &format!("select inbox_stranded('c', {queue})")).await?;
        assert!(warning.contains(r#"the queue "old""#) && warning.contains(advice), "{warning}");
    }
    Ok(())
}

fn claim_from(queue: &str, id: &str) -> String {
    format!("select inbox_claim_from('{queue}', true, 'c', '{id}', content => 'body');")
}

const COPIES: &str =
    "select concat_ws(':', message_id, queue, state, reason) from inbox_deferred order by number;";

#[tokio::test]
async fn a_copy_from_another_queue_waits_for_an_operator() -> Result<()> {
    let (_db, sql) = database("copies").await?;
    let deliver = |id: &str| claim_from("b", id) + &defer(id, "queue => 'b', aggregate => 'x'");
    let first =
        [claim_from("a", "1"), claim_from("a", "2"), claim_from("a", "1"), claim_from("", "1")].concat();
    assert_eq!(text(&sql, &first).await?, "process process duplicate duplicate");
    let copies = [deliver("1"), deliver("1"), deliver("2")].concat();
    assert_eq!(text(&sql, &copies).await?, "defer stopped defer stopped defer stopped");

    // Discarding one copy must not release the next one of its aggregate.
    text(&sql, "select inbox_discard(number) from inbox_deferred where message_id = '1'").await?;
    assert_eq!(text(&sql, COPIES).await?, "2:b:stopped:other_queue");
    let retry = "select inbox_retry(number) from inbox_deferred;
        select inbox_claim_from('b', true, 'c', message_id, source, body, taken => number) from inbox_take('c', 'b');
        select inbox_settle(number, takes, '1 day') from inbox_deferred";
    assert_eq!(text(&sql, retry).await?, "retrying process handled");
    assert_eq!(text(&sql, &(deliver("1") + &deliver("2"))).await?, "defer duplicate defer duplicate");
    Ok(())
}

#[tokio::test]
async fn a_deferred_message_does_not_absorb_its_copy_from_another_queue() -> Result<()> {
    let (_db, sql) = database("deferred copies").await?;
    let both = defer("1", "'poison', queue => 'a'") + &defer("1", "queue => 'b'");
    assert_eq!(text(&sql, &both).await?, "stopped stopped");
    // The second message is handled from one queue while it is stored from the other.
    let race = "select inbox_claim_from('a', false, 'c', '2', content => 'body', taken => 0);
        select inbox_settle(number, 0, '1 day') from inbox_deferred where message_id = '2'";
    assert_eq!(text(&sql, &(defer("2", "'failed', queue => 'b'") + race)).await?, "retrying process stopped");
    let expected = "1:a:stopped:poison 1:b:stopped:other_queue 2:b:stopped:other_queue";
    assert_eq!(text(&sql, COPIES).await?, expected);

    text(&sql, "select inbox_rename_queue('c', 'a', 'b')").await?;
    assert_eq!(text(&sql, COPIES).await?, "1:b:stopped:poison");
    text(&sql, "select inbox_rename_queue('c', 'b', 'c'); select inbox_adopt_partitions('c', 'c')").await?;
    let copies = [claim_from("c", "2"), claim_from("c.3", "2"), claim_from("d", "2")].concat();
    assert_eq!(text(&sql, &copies).await?, "duplicate duplicate defer");
    Ok(())
}

#[tokio::test]
async fn a_stopped_head_that_another_process_has_handled_releases_its_followers() -> Result<()> {
    let (_db, sql) = database("handled head").await?;
    let stored = defer("a", "'poison', aggregate => 'x'") + &defer("b", "aggregate => 'x'");
    assert_eq!(text(&sql, &stored).await?, "stopped blocked");
    text(&sql, "select inbox_claim('c', 'a'); update inbox_deferred set due_at = now() where number = 1")
        .await?;
    assert_eq!(text(&sql, "select verdict from inbox_take('c')").await?, "again");
    assert_eq!(text(&sql, "select message_id from inbox_take('c')").await?, "b");
    Ok(())
}

#[tokio::test]
async fn the_limit_on_bytes_admits_only_a_missing_predecessor() -> Result<()> {
    let (_db, sql) = database("limit").await?;
    text(&sql, "insert into inbox_limit (consumer, bytes) values ('c', 10)").await?;
    let numbered = |seq: u32| defer(&seq.to_string(), &format!("'early', aggregate => 'x', seq => {seq}"));
    let results = text(&sql, &[3, 4, 5, 4, 2].map(numbered).concat()).await?;
    assert_eq!(results, "retrying blocked full blocked retrying");
    assert_eq!(text(&sql, &format!("update inbox_limit set bytes = 100; {}", numbered(5))).await?, "blocked");
    Ok(())
}

#[tokio::test]
async fn a_consumer_can_call_the_functions_but_cannot_decide_or_read() -> Result<()> {
    let (_db, sql) = database("privileges").await?;
    text(&sql, &format!("set role postrider_consumer; {}", defer("a", "'failed'"))).await?;
    for (statement, code) in [
        ("select inbox_discard(1)", "42501"),
        ("select inbox_retry(1)", "42501"),
        ("select from inbox_deferred", "42501"),
        (&defer("b", "'tired'"), "PR004"),
        ("set transaction isolation level repeatable read; select inbox_take('c')", "PR001"),
    ] {
        let error = sql.batch_execute(statement).await.expect_err(statement);
        assert_eq!(error.code().map(tokio_postgres::error::SqlState::code), Some(code), "{statement}");
    }
    Ok(())
}

/// The buffers that a statement reads, including those of the functions that it calls.
async fn buffers(sql: &Sql, statement: &str) -> Result<u32> {
    let plan = text(sql, &format!("explain (analyze, buffers, format yaml) {statement}")).await?;
    let first = |key: &str| plan.split_once(key)?.1.split_whitespace().next()?.parse::<u32>().ok();
    Ok(first("Shared Hit Blocks:").context("find the hits")?
        + first("Shared Read Blocks:").context("find the reads")?)
}

/// The lowest of several costs of claiming, storing and retrying a message. A single one can include a page split or
/// a count for the limit.
async fn costs(sql: &Sql, round: &str) -> Result<[u32; 3]> {
    let mut lowest = [u32::MAX; 3];
    for number in 0..8 {
        let id = format!("{round}-{number}");
        let statements = [
            format!("select inbox_claim_in_order('c', 'live-{id}', aggregate => 'live')"),
            defer(&id, "aggregate => 'busy'"),
            "select inbox_settle(number, attempt, '1 day') from inbox_take('c')
             where inbox_claim_in_order('c', message_id, taken => number) = 'process'"
                .to_owned(),
        ];
        for (lowest, statement) in lowest.iter_mut().zip(statements) {
            *lowest = buffers(sql, &statement).await?.min(*lowest);
        }
    }
    Ok(lowest)
}

/// The session caches its plans while the table is empty, and the table then grows without new statistics.
#[tokio::test]
async fn the_cost_of_a_message_does_not_grow_with_the_table() -> Result<()> {
    let (_db, sql) = database("cost").await?;
    text(&sql, "alter table inbox_deferred set (autovacuum_enabled = off)").await?;
    text(&sql, "vacuum analyze inbox_deferred").await?;
    costs(&sql, "empty").await?;
    // Half of the messages are due heads, and the others follow each other in one aggregate.
    let grow = |from: u32, to: u32| {
        format!(
            "insert into inbox_deferred (consumer, queue, source, message_id, aggregate, key, rank, state, due_at,
                 bytes, content_sha256, properties, body)
             select 'c', '', '', n, name, inbox_key('c', '', name, null), 0,
                 case when head then 'retrying' else 'blocked' end, case when head then clock_timestamp() end, 6, '', '', ''
             from generate_series({from}, {to}) n,
                 lateral (select n % 2 = 0 or n = 1 as head, case when n % 2 = 0 then n::text else 'busy' end as name) a"
        )
    };
    text(&sql, &grow(1, 1000)).await?;
    let small = costs(&sql, "small").await?;
    text(&sql, &grow(1001, 100_000)).await?;
    let large = costs(&sql, "large").await?;
    println!("buffers to claim, store and retry: {small:?} with 1,000 messages, {large:?} with 100,000");
    // Each index is one level deeper.
    assert!(
        small.iter().zip(large).all(|(small, large)| large <= small * 3 / 2),
        "{small:?}, then {large:?}"
    );
    Ok(())
}

#[tokio::test]
async fn an_idle_poll_skips_finished_attempts_while_a_snapshot_keeps_them() -> Result<()> {
    let (db, sql) = database("snapshot").await?;
    let report = db.connect().await?;
    report.batch_execute("begin isolation level repeatable read; select 1").await?;
    text(
        &sql,
        "insert into inbox_deferred (consumer, queue, source, key, rank, state, due_at, bytes, content_sha256, properties, body)
         select 'c', '', '', gen_random_uuid(), 0, 'retrying', now() - interval '1 min', 0, '', '', ''
         from generate_series(1, 10000);
         delete from inbox_deferred",
    )
    .await?;
    let bookmark = text(&sql, "select bookmark from inbox_take('c')").await?;
    assert!(buffers(&sql, "select inbox_take('c')").await? > 100);
    // DDL in other databases can reset this session's caches, and the next call then reads the catalogs again.
    let poll = format!("select inbox_take('c', bookmark => '{bookmark}')");
    let mut idle = u32::MAX;
    for _ in 0..8 {
        idle = idle.min(buffers(&sql, &poll).await?);
    }
    assert!(idle <= 5, "{idle} buffers");
    Ok(())
}
