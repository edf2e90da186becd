//! `quarantine list`, `quarantine show` and the counts in `status`. The tests insert quarantine rows
//! directly.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::Scope;

use super::operator::{PASSWORD, park_many};
use crate::support::{BINARY, MARKER, TestEnv, assert_no_secrets, expect};

#[tokio::test]
async fn filters_select_the_expected_rows() -> Result<()> {
    let env = TestEnv::with_operator("quarantine filters").await?;
    assert_eq!(expect(&env.operator(), "quarantine list --json", 0).await?.0, "[]\n");
    env.park_some().await?;
    // A row of another slot must never be listed.
    env.execute(
        "insert into postrider.quarantine (slot, commit_lsn, index, scope, reason, detail, attempts,
               committed_at) values ('another', '0/A0', 9, 'event', 'unrouted', '', 1, now())",
    )
    .await?;
    env.execute(
        "update postrider.quarantine set parked_at = now() - interval '3 hours' where index in (1, 4);
         update postrider.quarantine set committed_at = now() - interval '2 days', event_type = 'paid' where index in (2, 3)",
    )
    .await?;
    for (args, expected) in [
        ("", &[0, 1, 2, 3, 4, 5][..]),
        ("--all", &[0, 1, 2, 3, 4, 5]),
        ("--all-states", &[0, 1, 2, 3, 4, 5, 6, 7]),
        ("--id m-3 --id m-5 --id m-6", &[3, 5]),
        ("--aggregate order/1", &[0, 1, 2]),
        ("--aggregate order/2/a --aggregate cart/2 --all-states", &[3, 6]),
        ("--aggregate order/2", &[]),
        ("--reason unrouted", &[0]),
        ("--reason unrouted --reason null_column", &[0, 4]),
        ("--reason unrouted --all-states", &[0, 6, 7]),
        ("--older-than 2h", &[1, 4]),
        ("--older-than 7200s", &[1, 4]),
        ("--older-than 4h", &[]),
        ("--position 0/A0/2 --position 0/a0/4 --position 0/A1/2", &[2, 4]),
        ("--aggregate order/1 --reason follower --older-than 100m", &[1]),
        ("--id m-1 --reason unrouted", &[]),
        ("--type paid", &[2, 3]),
        ("--type paid --type placed --aggregate order/1", &[0, 1, 2]),
        ("--since 1d", &[0, 1, 4, 5]),
        ("--since 3d --until 1d", &[2, 3]),
        ("--limit 2", &[0, 1]),
        ("--limit 6", &[0, 1, 2, 3, 4, 5]),
    ] {
        assert_eq!(env.listed_indexes(args).await?, expected, "{args}");
    }
    let (_, stderr) = env.operator_json("quarantine list --limit 5", 0).await?;
    assert_eq!(stderr, "postrider: these are the first 5 events; raise --limit to see more\n");
    let (_, stderr) = env.operator_json("quarantine list --limit 6", 0).await?;
    assert_eq!(stderr, "");
    let (_, stderr) = env.operator_json("quarantine list --id m-6", 0).await?;
    assert!(stderr.contains("--all-states"), "{stderr}");

    // A type or a period selects only some events of an aggregate, so a discard leaves the others.
    env.operator_json("quarantine discard --type paid --until 1d --aggregate order/1 --yes", 0).await?;
    assert_eq!(env.listed_indexes("").await?, [0, 1, 3, 4, 5]);
    Ok(())
}

#[tokio::test]
async fn list_has_the_documented_columns_and_json_keys() -> Result<()> {
    let env = TestEnv::with_operator("quarantine list").await?;
    env.park_some().await?;
    let long = "x".repeat(5000);
    env
        .execute(&format!(
            "update postrider.quarantine set detail = e'a\\tb\\x1b[2J' || '{long}', parked_at = '2026-01-02 03:04:05+00'
             where index = 4; update postrider.quarantine set body = null where index = 3"
        ))
        .await?;
    let (printed, _) = expect(&env.operator(), "quarantine list", 0).await?;
    let rows: Vec<Vec<&str>> = printed.lines().map(|line| line.split('\t').collect()).collect();
    assert_eq!(rows.len(), 7, "{printed}");
    assert!(rows.iter().all(|row| row.len() == rows[0].len()), "{printed}");
    assert_eq!(rows[0][..4], ["position", "state", "reason", "aggregate"]);
    assert_eq!(
        rows[1][..8],
        ["0/A0/0", "parked", "unrouted", "order/1", "m-0", "placed", "12", &(MARKER.len() + 12).to_string()]
    );
    assert_eq!((rows[4][3], rows[4][7]), ("order/2/a", "-"));
    assert_eq!((rows[5][3], rows[5][8]), ("-", "2026-01-02T03:04:05.000000Z"));
    assert!(rows[5][9].starts_with("a\\tb\\u{1b}[2Jxx") && rows[5][9].ends_with("..."), "{}", rows[5][9]);
    assert!(rows[5][9].len() < 1100, "{}", rows[5][9]);

    let (list, _) = env.operator_json("quarantine list --id m-4", 0).await?;
    let event = list[0].as_object().context("an object")?;
    let mut keys: Vec<&str> = event.keys().map(String::as_str).collect();
    keys.sort_unstable();
    assert_eq!(
        keys,
        [
            "aggregate_id",
            "aggregate_type",
            "attempts",
            "bytes",
            "changed_at",
            "changed_by",
            "committed_at",
            "detail",
            "event_type",
            "exchange",
            "message_id",
            "parked_at",
            "position",
            "reason",
            "routing_key",
            "scope",
            "state"
        ]
    );
    assert_eq!((&event["aggregate_type"], &event["attempts"]), (&Value::Null, &json!(12)));
    Ok(())
}

#[tokio::test]
async fn show_prints_the_payload_only_on_request() -> Result<()> {
    let env = TestEnv::with_operator("quarantine show").await?;
    env.park_some().await?;
    env
        .execute(
            "update postrider.quarantine set body = '\\xff00', changed_by = 'ada', command_id = 7 where index = 1;
             update postrider.quarantine set body = null, outbox_row = '{\"id\": null}' where index = 4",
        )
        .await?;
    let (printed, _) = expect(&env.operator(), "quarantine show --id m-0 --id m-1", 0).await?;
    for part in [
        "position      0/A0/0\n",
        "reason        unrouted: it is unrouted\n",
        "aggregate     order/1\n",
        "exchange      \"events\"\n",
        "routing key   a.key\n",
        "headers       {\"version\": 2}\n",
        "by ada (request 7)\n",
    ] {
        assert!(printed.contains(part), "expected {part:?} in {printed}");
    }
    let (list, _) = env.operator_json("quarantine show", 0).await?;
    let list = list.as_array().context("an array")?;
    assert_eq!(list.len(), 6);
    assert!(list.iter().all(|event| event.get("payload").is_none()), "{list:?}");
    assert_eq!(list[0]["headers"], json!({ "version": 2 }));
    assert_eq!((&list[1]["command_id"], &list[4]["outbox_row"]), (&json!(7), &json!({ "id": null })));
    assert_eq!(
        (&list[0]["content_type"], &list[0]["timestamp_s"]),
        (&json!("application/json"), &Value::Null)
    );

    let output = env.operator().output(&["quarantine", "show", "--all", "--payload"]).await?;
    assert_eq!(output.code, Some(0), "{output}");
    assert!(output.stdout.contains(&format!("{{\"note\": \"{MARKER}\"}}\n")), "{output}");
    assert!(output.stdout.contains("(not UTF-8: in hexadecimal digits)\nff00\n"), "{output}");
    let output = env.operator().output(&["quarantine", "show", "--payload", "--json"]).await?;
    let list: Value = serde_json::from_str(&output.stdout)?;
    assert_eq!(list[0]["payload"], format!("{{\"note\": \"{MARKER}\"}}"));
    assert_eq!((&list[1]["payload"], &list[1]["payload_encoding"]), (&json!("ff00"), &json!("hex")));
    assert_eq!((&list[4]["payload"], &list[4]["payload_encoding"]), (&Value::Null, &Value::Null));
    assert_no_secrets(&output.stderr);

    let (printed, stderr) = expect(&env.operator(), "quarantine show --id m-6", 0).await?;
    assert!(printed.is_empty() && stderr.contains("--all-states"), "{stderr}");
    let (printed, _) = expect(&env.operator(), "quarantine show --id m-6 --all-states", 0).await?;
    assert!(printed.contains("state         delivered since "), "{printed}");
    Ok(())
}

#[tokio::test]
async fn missing_privileges_and_tables_are_reported_with_a_fix() -> Result<()> {
    let env = TestEnv::with_operator("quarantine rights").await?;
    env.park_some().await?;
    let unprivileged = env.scope.named("outsider");
    env.execute(&format!("create role {unprivileged} login password '{PASSWORD}'")).await?;
    let url = env.scope.postgres_url(&unprivileged, PASSWORD);
    let program = env.operator().set("postgres.url", url);
    let args = [
        "quarantine list",
        "quarantine show",
        "quarantine retry --all --no-wait",
        "quarantine discard --all",
    ];
    for args in args {
        let (printed, stderr) = expect(&program, args, 1).await?;
        assert_eq!(printed, "", "{args}");
        assert!(
            stderr.contains(&env.with_roles(&format!("cure: grant OPERATOR_ROLE to {unprivileged}\n"))),
            "{args}: {stderr}"
        );
    }
    // The relay's role can read the quarantine but cannot submit requests.
    let (_, stderr) = expect(&env.program, "quarantine retry --all --no-wait", 1).await?;
    assert!(stderr.contains(&env.with_roles("grant OPERATOR_ROLE to RELAY_ROLE")), "{stderr}");
    env.execute(&format!("grant OPERATOR_ROLE to {unprivileged}")).await?;
    expect(&program, "quarantine list", 0).await?;

    // An operator may edit a message, but only the relay may change its state.
    let sql = env.operator_sql().await?;
    sql.batch_execute("update postrider.quarantine set routing_key = 'b.key' where reason = 'unrouted'")
        .await?;
    let refused = sql.batch_execute("update postrider.quarantine set state = 'delivered'").await;
    assert!(refused.is_err_and(|error| error.code().is_some_and(|code| code.code() == "42501")));

    env.execute("drop table postrider.quarantine").await?;
    let (_, stderr) = expect(&env.operator(), "quarantine list", 1).await?;
    assert!(stderr.contains("cure: postrider init\n"), "{stderr}");
    let bare = TestEnv::uninitialized(Scope::shared("quarantine nothing").await?).await?;
    let (_, stderr) = expect(&bare.admin, "quarantine list", 1).await?;
    assert!(stderr.contains("cure: postrider init\n"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn status_counts_undelivered_events() -> Result<()> {
    let env = TestEnv::with_operator("quarantine status").await?;
    let admin = &env.admin;
    let (printed, _) = expect(admin, "status", 0).await?;
    assert!(printed.contains("\nquarantine empty\n"), "{printed}");
    env.park_some().await?;
    for program in [admin, &env.operator(), &env.program] {
        let (printed, _) = expect(program, "status", 0).await?;
        let expected = "\nquarantine 5 quarantined, 1 retrying \
                        (bad_header 1, follower 2, null_column 1, unconfirmed 1, unrouted 1)\n";
        assert!(printed.contains(expected), "{printed}");
    }
    let (status, _) = env.operator_json("status", 0).await?;
    assert_eq!(
        status["quarantine"],
        json!({
            "parked": 5,
            "released": 1,
            "reasons": { "bad_header": 1, "follower": 2, "null_column": 1, "unconfirmed": 1, "unrouted": 1 },
            "complete": true,
        })
    );
    env.execute("drop table postrider.quarantine").await?;
    let (status, _) = env.operator_json("status", 0).await?;
    assert_eq!(status["quarantine"], Value::Null);
    assert!(status["quarantine_error"].as_str().is_some_and(|error| error.contains("42P01")), "{status}");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn large_list_is_streamed_in_bounded_memory() -> Result<()> {
        const ROWS: usize = 100_000;
        let env = TestEnv::with_operator("quarantine size").await?;
        park_many(&env, ROWS).await?;
        let (list, stderr) = env.operator_json("quarantine list", 0).await?;
        assert_eq!(list.as_array().map(Vec::len), Some(1000));
        assert!(stderr.contains("raise --limit to see more"), "{stderr}");

        let mut command = Command::new(BINARY);
        command.env("POSTRIDER_POSTGRES_URL", env.operator_url()).env("POSTRIDER_POSTGRES_SLOT", env.name());
        command.args(["quarantine", "list", "--json", "--limit", "1000000"]);
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("start the list")?;
        let mut lines = BufReader::new(child.stdout.take().context("piped")?).lines();
        // The last 10,000 rows do not fit into the pipe, so the process is still running and can be measured.
        let most = lines.by_ref().take(ROWS * 9 / 10).collect::<Result<Vec<_>, _>>()?;
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", child.id())).context("look at the list")?;
        let rest = lines.collect::<Result<Vec<_>, _>>()?;
        ensure!(child.wait()?.success(), "list");
        let list: Vec<Value> = serde_json::from_str(&most.into_iter().chain(rest).collect::<String>())?;
        assert_eq!(list.len(), ROWS);
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("a peak")?;
        let peak_kb: u64 = peak.trim().trim_end_matches(" kB").parse().context("a number")?;
        println!("the peak was {peak_kb} kB");
        // The rows alone are 120 MB.
        assert!(peak_kb < 64 << 10, "{peak_kb} kB");
        Ok(())
    }
}
