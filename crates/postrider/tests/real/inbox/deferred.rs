//! `postrider inbox list`, `show`, `retry` and `discard` for deferred messages.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value as Json, json};
use testenv::relay::Program;
use testenv::{LIMIT, Scope, Sql, eventually};

use crate::support::{BINARY, expect};

/// Defers the message `id` of the consumer `w`, with its id as the body.
const DEFER: &str = r#"
create function defer(id text, aggregate text, reason text, seq bigint default null) returns text language sql as $$
    select postrider.inbox_defer('w', id, convert_to(coalesce(id, 'none'), 'UTF8'), '{"routing_key": "order.placed"}',
        '1 hour', reason, 'no paper', 'q', '', aggregate, seq)
$$"#;

async fn inbox(test: &str) -> Result<(Scope, Sql, Program)> {
    let scope = Scope::shared(test).await?;
    let program = Program::new(BINARY).set("postgres.url", scope.admin_url());
    expect(&program, "init --inbox", 0).await?;
    let sql = scope.connect().await?;
    sql.batch_execute(DEFER).await?;
    Ok((scope, sql, program))
}

async fn json(program: &Program, line: &str) -> Result<Json> {
    Ok(serde_json::from_str(&expect(program, &format!("{line} --json"), 0).await?.0)?)
}

/// The id and the status of each message that `inbox list` prints.
async fn listed(program: &Program, flags: &str) -> Result<String> {
    let (table, _) = expect(program, format!("inbox list {flags}").trim_end(), 0).await?;
    let rows = table.lines().skip(1).map(|line| line.split('\t').collect::<Vec<_>>()[2..4].join(" "));
    Ok(rows.collect::<Vec<_>>().join(", "))
}

async fn expect_error(program: &Program, line: &str, code: i32, text: &str) -> Result<String> {
    let (stdout, stderr) = expect(program, line, code).await?;
    ensure!(stderr.contains(text), "{line}: {stderr}");
    Ok(stdout)
}

#[tokio::test]
async fn deferred_messages_are_listed_shown_retried_and_discarded() -> Result<()> {
    let (_scope, sql, program) = inbox("deferred commands").await?;
    sql.batch_execute(
        r"select defer('A-1', 'shop\/order/1', 'failed'); select defer('A-2', 'shop\/order/1', null);
          select defer('B-1', 'order/2', 'poison'); select defer('B-2', 'order/2', null);
          select postrider.inbox_claim('w', 'M', content => 'other'); select defer('M', 'order/3', 'mismatch');
          select defer(null, null, 'poison');
          select postrider.inbox_record_failure('w', 'F', 'no ink');
          select postrider.inbox_defer('other', 'B-1', '', '\xff', '1 hour', 'poison', aggregate => 'order/2')",
    )
    .await?;
    let all = "B-1 stopped, M stopped, - stopped, A-1 retrying, A-2 blocked, B-2 blocked, F failed";
    assert_eq!(listed(&program, "--consumer w").await?, all);
    assert_eq!(listed(&program, "--aggregate shop/order/1").await?, "A-1 retrying, A-2 blocked");
    let first = expect_error(&program, "inbox list --limit 1", 0, "raise --limit").await?;
    ensure!(first.ends_with("\tno paper\torder/2\t3\n"), "{first}");

    let shown = json(&program, "inbox show --consumer w --id A-1 --payload").await?;
    let values = ["aggregate", "reason", "properties", "payload"].map(|key| &shown[key]);
    assert_eq!(json!(values), json!(["shop/order/1", "failed", {"routing_key": "order.placed"}, "A-1"]));
    let row = json(&program, "inbox show --consumer w --id F").await?;
    ensure!(row.as_object().context("an object")?.keys().all(|key| shown.get(key).is_some()), "{shown}");
    let others = json(&program, "inbox show --consumer other --all").await?;
    ensure!(others[0]["properties"] == "ff" && others[0].get("payload").is_none(), "{others}");
    let (page, _) = expect(&program, "inbox show --consumer w --aggregate order/2 --payload", 0).await?;
    ensure!(page.contains("\nB-1\n\nconsumer") && page.ends_with("\nB-2\n"), "{page}");
    let page = expect_error(&program, "inbox show --consumer w --id M", 0, "--number 5").await?;
    ensure!(page.contains("completed\n"), "{page}");

    for (line, code, why) in [
        ("retry --consumer w --id B-2", 1, "B-2 of order/2 (number 4) waits behind an earlier message"),
        ("retry --consumer w --number 5", 1, "can only be discarded"),
        ("retry --consumer w --aggregate order/9", 1, "find such a deferred message"),
        ("discard --consumer w --number 7 --yes", 1, "find such a deferred message"),
        ("discard --consumer w --all --source shop --yes", 1, "find such a deferred message"),
        ("discard --consumer w --id M --yes", 1, "--number 5"),
        ("discard --consumer w --all", 2, "3 stopped, 3 retrying or blocked"),
    ] {
        expect_error(&program, &format!("inbox {line}"), code, why).await?;
    }
    assert_eq!(listed(&program, "--consumer w").await?, all);

    let (report, _) = expect(&program, "inbox retry --consumer w --aggregate order/2", 0).await?;
    ensure!(
        report.starts_with("B-1 of order/2 (number 3) is due now\n") && report.contains("1 follower"),
        "{report}"
    );
    assert_eq!(listed(&program, "--aggregate order/2").await?, "B-1 stopped, B-1 retrying, B-2 blocked");
    let report = expect_error(&program, "inbox retry --consumer w --all", 1, "--number 6").await?;
    ensure!(report.contains("made 2 messages due, with 2 followers waiting"), "{report}");
    ensure!(report.ends_with("needs a running consumer that reads the queue \"q\"\n"), "{report}");

    for selector in ["--id B-1", "--number 6"] {
        expect(&program, &format!("inbox discard --consumer w {selector} --yes"), 0).await?;
    }
    assert_eq!(listed(&program, "--id B-2").await?, "B-2 retrying");
    assert_eq!(json(&program, "inbox show --consumer w --id B-1").await?["outcome"], "discarded");
    let (report, _) = expect(&program, "inbox discard --consumer w --all --yes", 0).await?;
    ensure!(report.ends_with("discarded 4 of 4 deferred messages\n"), "{report}");
    assert_eq!(listed(&program, "").await?, "B-1 stopped, F failed");
    Ok(())
}

#[tokio::test]
async fn several_ids_select_rows_and_deferred_messages() -> Result<()> {
    let (_scope, sql, program) = inbox("deferred ids").await?;
    sql.batch_execute(
        "select defer('A-1', 'order/1', 'poison'); select defer('A-2', 'order/1', null); select defer('B-1', 'order/2', 'poison');
         select postrider.inbox_record_failure('w', 'F', 'no ink')",
    )
    .await?;
    assert_eq!(listed(&program, "--id F --id A-1 --id F").await?, "A-1 stopped, F failed");
    let shown = json(&program, "inbox show --consumer w --id F --id A-2").await?;
    assert_eq!([&shown[0]["message_id"], &shown[1]["message_id"]], ["F", "A-2"]);

    expect_error(&program, "inbox discard --consumer w --id A-1 --id typo --yes", 1, "\"typo\"").await?;
    expect(&program, "inbox discard --consumer w --id A-1 --id F", 2).await?;
    assert_eq!(listed(&program, "").await?, "A-1 stopped, B-1 stopped, A-2 blocked, F failed");

    // A message that cannot be retried does not keep the later ones from it.
    sql.batch_execute("select postrider.inbox_claim('w', 'done')").await?;
    expect_error(&program, "inbox retry --consumer w --id A-1 --id done --id B-1", 1, "done is neither")
        .await?;
    assert_eq!(listed(&program, "--id A-1 --id B-1").await?, "A-1 retrying, B-1 retrying");
    let (report, _) =
        expect(&program, "inbox discard --consumer w --id A-1 --id A-2 --id F --yes", 0).await?;
    ensure!(report.starts_with("discarded A-2 "), "{report}");
    expect(&program, "inbox discard --consumer w --id B-1 --id lost --remember --yes", 0).await?;
    assert_eq!(listed(&program, "").await?, "");
    assert_eq!(json(&program, "inbox show --consumer w --id lost").await?["outcome"], "discarded");
    Ok(())
}

#[tokio::test]
async fn only_its_number_releases_a_copy_from_another_queue() -> Result<()> {
    let (_scope, sql, program) = inbox("deferred copies").await?;
    sql.batch_execute(
        "select defer('A-1', 'order/1', 'poison'); select defer('B-1', 'order/2', 'poison');
         select postrider.inbox_defer('w', 'A-1', 'A-1', '{}', '1 hour', null, null, 'renamed', '', 'order/1')",
    )
    .await?;
    let copy = async || {
        let list = json(&program, "inbox list").await?;
        let copy = list.as_array().into_iter().flatten().find(|message| message["queue"] == "renamed");
        copy.cloned().context("find the copy")
    };
    let stored = copy().await?;
    assert_eq!(stored["reason"], "other_queue");
    let (number, source) = (&stored["number"], stored["source"].as_str().context("a source")?);
    for selector in ["--all", "--aggregate order/1", &format!("--id A-1 --source {source}")] {
        let line = format!("inbox retry --consumer w {selector}");
        expect_error(&program, &line, 1, &format!("--number {number}")).await?;
        assert_eq!(copy().await?["status"], "stopped", "{selector}");
    }
    assert_eq!(listed(&program, "--id B-1").await?, "B-1 retrying");
    expect(&program, &format!("inbox retry --consumer w --number {number}"), 0).await?;
    assert_eq!(copy().await?["status"], "retrying");
    expect(&program, "inbox retry --consumer w --all", 0).await?;
    Ok(())
}

#[tokio::test]
async fn only_a_discard_of_the_stopped_messages_lets_their_followers_continue() -> Result<()> {
    let (_scope, sql, program) = inbox("deferred stopped").await?;
    sql.batch_execute(
        "select defer('A-1', 'order/1', 'poison'); select defer('A-2', 'order/1', null); select defer('A-3', 'order/1', null);
         select defer('B-1', 'order/2', 'poison'); select defer('C-1', 'order/3', 'failed')",
    )
    .await?;
    expect_error(&program, "inbox discard --consumer w --yes", 2, "required").await?;
    for selector in ["--aggregate order/1", "--all"] {
        let line = format!("inbox discard --consumer w {selector}");
        let (_, preview) = expect(&program, &line, 2).await?;
        ensure!(preview.contains("use --stopped") && !preview.contains("continue"), "{preview}");
        expect_error(&program, &format!("{line} --stopped"), 2, "1 stopped, 0 retrying or blocked").await?;
        let (report, _) = expect(&program, &format!("{line} --stopped --yes"), 0).await?;
        ensure!(report.ends_with("discarded 1 of 1 deferred message\n"), "{report}");
    }
    expect_error(&program, "inbox discard --consumer w --stopped --yes", 1, "such a stopped message").await?;
    assert_eq!(listed(&program, "").await?, "A-2 retrying, A-3 blocked, C-1 retrying");
    Ok(())
}

#[tokio::test]
async fn a_discard_starts_with_the_last_message_and_reports_one_that_was_handled() -> Result<()> {
    let (scope, sql, program) = inbox("deferred discard").await?;
    // The head arrives last, and there are more followers than fit on a page.
    sql.batch_execute(
        "select defer(n::text, 'order/1', 'early', n) from generate_series(2, 510) n;
         select defer('1', 'order/1', 'failed', 1)",
    )
    .await?;
    let (report, _) = expect(&program, "inbox retry --consumer w --all", 0).await?;
    ensure!(report.contains("made 1 message due, with 509 followers waiting"), "{report}");

    let handler = scope.connect().await?;
    handler.batch_execute("begin; select postrider.inbox_claim('w', '1', content => '1')").await?;
    let commit = async {
        let waiting =
            "select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
        eventually("the command to wait for the handler", LIMIT, async || {
            Ok(sql.query_opt(waiting, &[]).await?)
        })
        .await?;
        sql.batch_execute("select defer('511', 'order/1', null, 511)").await?;
        anyhow::Ok(handler.batch_execute("commit").await?)
    };
    let line = "inbox discard --consumer w --aggregate order/1 --yes";
    let (report, ()) = tokio::try_join!(
        expect_error(&program, line, 1, "1 of order/1 (number 510) has been handled"),
        commit
    )?;
    let expected = (2..=510).rev().map(|n| format!("discarded {n} of order/1 (number {})", n - 1));
    ensure!(
        report.lines().eq(expected.chain(["discarded 509 of 510 deferred messages".to_owned()])),
        "{report}"
    );
    assert_eq!(listed(&program, "").await?, "511 retrying");
    Ok(())
}

#[tokio::test]
async fn a_missing_grant_is_reported_once_a_message_is_deferred() -> Result<()> {
    let (scope, sql, _) = inbox("deferred grants").await?;
    let role = scope.named("operator");
    sql.batch_execute(&format!(
        "create role {role} login password 'secret';
         grant usage on schema postrider to {role}; grant select, update, delete on postrider.inbox to {role};
         select postrider.inbox_record_failure('w', 'F', 'no ink')"
    ))
    .await?;
    let operator = Program::new(BINARY).set("postgres.url", scope.postgres_url(&role, "secret"));
    assert_eq!(listed(&operator, "").await?, "F failed");

    sql.batch_execute("select defer('A', 'order/1', 'poison')").await?;
    let grant = "grant select on postrider.inbox_deferred";
    let table = expect_error(&operator, "inbox list", 1, grant).await?;
    ensure!(table.contains("no ink"), "{table}");
    expect_error(&operator, "inbox retry --consumer w --id F", 0, grant).await?;
    for line in [
        "inbox show --consumer w --id A",
        "inbox retry --consumer w --all",
        "inbox discard --consumer w --id A --yes",
    ] {
        let (_, stderr) = expect(&operator, line, 1).await?;
        for fix in stderr.lines().filter_map(|line| line.strip_prefix("  cure: ")) {
            sql.batch_execute(fix).await?;
        }
        expect(&operator, line, 0).await?;
    }

    // An inbox without `inbox_deferred.sql` has no such table.
    sql.batch_execute("drop table postrider.inbox_deferred cascade").await?;
    assert_eq!(listed(&operator, "").await?, "F received");
    expect_error(&operator, "inbox retry --consumer w --all", 1, "find such a deferred message").await?;
    expect(&operator, "inbox discard --consumer w --id F --yes", 0).await.map(drop)
}
