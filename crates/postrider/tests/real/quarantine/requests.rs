//! The requests that `quarantine retry`, `park` and `discard` write, and how they report the result. SQL statements
//! simulate the relay.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::eventually;
use testenv::relay::Output;

use super::operator::park_many;
use crate::support::{LIMIT, TestEnv, command, expect};

impl TestEnv {
    /// The verbs and arguments of all requests.
    async fn requests(&self) -> Result<Vec<(String, Value)>> {
        // PostgreSQL 19 pads the second half of an LSN with zeros.
        let query =
            "select verb, replace(argument::text, '0/000000A0/', '0/A0/') from postrider.command order by id";
        let rows = self.sql.query(query, &[]);
        let rows = rows.await.context("read the requests")?;
        let read = |row: &tokio_postgres::Row| Ok((row.get(0), serde_json::from_str(row.get(1))?));
        rows.iter().map(read).collect()
    }

    /// Runs a command and executes `statements` once its request appears. `$id` is replaced by the request's
    /// id.
    async fn with_simulated_relay(&self, args: &str, statements: &[&str]) -> Result<Output> {
        let before = self.requests().await?.len();
        let relay = async {
            let newer = format!("select id::text from postrider.command where id > {before}");
            let id: String = eventually("the request", LIMIT, async || {
                Ok(self.sql.query_opt(&newer, &[]).await?.map(|row| row.get(0)))
            })
            .await?;
            for statement in statements {
                self.execute(&statement.replace("$id", &id)).await?;
            }
            anyhow::Ok(())
        };
        let operator = self.operator();
        let (output, simulated) = tokio::join!(command(&operator, args), relay);
        simulated?;
        output
    }
}

/// Simulates the successful delivery of the released events.
const DELIVER: &str = "update postrider.quarantine set state = 'delivered', changed_at = now()
                       where command_id = $id and state = 'released'";

/// Parks another event of order/1 after the request, which therefore does not cover it.
const LATER: &str = "insert into postrider.quarantine
                     select (jsonb_populate_record(q, '{\"commit_lsn\": \"FFFFFF/0\", \"state\": \"parked\"}')).*
                     from postrider.quarantine q where index = 2";

#[tokio::test]
async fn retry_requests_whole_aggregates_and_waits_for_delivery() -> Result<()> {
    let env = TestEnv::with_operator("quarantine retry").await?;
    env.park_some().await?;
    let output = env.with_simulated_relay("quarantine retry --reason unrouted", &[LATER, DELIVER]).await?;
    assert_eq!(output.code, Some(0), "{output}");
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert_eq!(
        lines[0], "request 1: retry 1 event, and 2 events that wait behind them, with 1 aggregate",
        "{output}"
    );
    assert_eq!(lines[1..5].iter().filter(|line| line.contains("\tdelivered\t")).count(), 3, "{output}");
    assert_eq!(lines[5..], ["3 delivered"], "{output}");
    let slot = env.name();
    let key = "select encode(aggregate_key, 'hex') from postrider.quarantine where index = 0";
    let key = env.text(key).await?;
    let before = env.text("select (argument ->> 'before')::pg_lsn::text from postrider.command").await?;
    let argument =
        json!({ "slot": slot, "aggregates": [key], "positions": [], "before": before, "applied": 3 });
    assert_eq!(env.requests().await?, [("retry".to_owned(), argument)]);
    let asked = "select requested_by from postrider.command";
    assert_eq!(env.text(asked).await?, env.scope.named("operator"));

    // No matching rows are left.
    let (printed, _) = expect(&env.operator(), "quarantine retry --reason unrouted", 0).await?;
    assert_eq!(printed, "nothing to retry: no such event is quarantined\n");
    let (nothing, _) = env.operator_json("quarantine retry --reason unrouted", 0).await?;
    assert_eq!((&nothing["asked"], &nothing["requests"]), (&json!(false), &json!([])));
    assert_eq!(env.requests().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn failed_retry_is_reported_with_its_reason() -> Result<()> {
    let env = TestEnv::with_operator("quarantine again").await?;
    env.park_some().await?;
    let again = "update postrider.quarantine set state = 'parked', changed_at = now(), attempts = 24,
                   detail = 'still nobody' where command_id = $id and index > 0";
    let first = "update postrider.quarantine set state = 'delivered', changed_at = now()
                 where command_id = $id and index = 0";
    let output = env
        .with_simulated_relay("quarantine retry --aggregate order/1 --json --wait 1000", &[first, again])
        .await?;
    assert_eq!(output.code, Some(1), "{output}");
    assert!(output.stderr.contains("2 events failed and went back to the quarantine"), "{output}");
    let document: Value = serde_json::from_str(&output.stdout)?;
    assert_eq!(document["became"]["parked_again"], 2, "{document}");
    assert_eq!(document["became"]["delivered"], 1, "{document}");
    assert_eq!((&document["events"], &document["followers"]), (&json!(3), &json!(0)));
    // Failed events are listed first.
    let outcomes = document["outcomes"].as_array().context("an array")?;
    let became: Vec<_> = outcomes.iter().map(|outcome| (&outcome["position"], &outcome["became"])).collect();
    assert_eq!(
        became,
        [
            (&json!("0/A0/1"), &json!("parked_again")),
            (&json!("0/A0/2"), &json!("parked_again")),
            (&json!("0/A0/0"), &json!("delivered"))
        ]
    );
    assert_eq!(
        (&outcomes[0]["reason"], &outcomes[0]["detail"]),
        (&json!("follower"), &json!("still nobody"))
    );
    Ok(())
}

#[tokio::test]
async fn a_retry_names_rows_by_position_and_aggregates_by_key() -> Result<()> {
    let env = TestEnv::with_operator("quarantine names").await?;
    env.park_some().await?;
    let (printed, _) = expect(&env.operator(), "quarantine retry --id m-3 --id m-4 --no-wait", 0).await?;
    assert_eq!(printed, "request 1: retry 2 events\n");
    let (document, _) = env.operator_json("quarantine retry --position 0/A0/0 --no-wait", 0).await?;
    assert_eq!(document["requests"], json!([2]));
    assert_eq!((&document["followers"], &document["became"]), (&json!(2), &Value::Null));
    let requests = env.requests().await?;
    assert_eq!(requests[0].1["positions"], json!(["0/A0/3", "0/A0/4"]));
    assert_eq!(requests[1].1["aggregates"].as_array().map(Vec::len), Some(1), "{requests:?}");
    Ok(())
}

#[tokio::test]
async fn a_role_that_may_not_decide_changes_nothing() -> Result<()> {
    let env = TestEnv::with_operator("quarantine denied").await?;
    env.park_some().await?;
    env.execute("select postrider.emit('order', '1', 'placed', '{}')").await?;
    for (function, args) in
        [("decide", "quarantine discard --all --yes"), ("erase_unstored", "erase --aggregate order/1 --yes")]
    {
        env.execute(&format!("revoke execute on function postrider.{function} from OPERATOR_ROLE")).await?;
        let (_, stderr) = expect(&env.operator(), args, 1).await?;
        assert!(stderr.contains(&format!("function {function}")) && stderr.contains("cure: "), "{stderr}");
    }
    assert!(env.requests().await?.is_empty());
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, "1");
    Ok(())
}

#[tokio::test]
async fn retry_reports_unfinished_and_concurrently_discarded_events() -> Result<()> {
    let env = TestEnv::with_operator("quarantine others").await?;
    env.park_some().await?;
    let (printed, stderr) =
        expect(&env.operator(), "quarantine retry --aggregate order/1 --wait 1", 1).await?;
    assert!(printed.ends_with("3 waiting for a relay\n"), "{printed}");
    assert!(stderr.contains("3 events will be sent when one starts"), "{stderr}");
    let other = "update postrider.quarantine set state = 'discarded', changed_at = now() where index = 3";
    let output = env.with_simulated_relay("quarantine retry --id m-3 --wait 1000", &[other]).await?;
    assert_eq!(output.code, Some(1), "{output}");
    assert!(output.stderr.contains("1 event discarded by another request"), "{output}");
    Ok(())
}

#[tokio::test]
async fn park_cancels_a_retry() -> Result<()> {
    let env = TestEnv::with_operator("quarantine park").await?;
    env.park_some().await?;
    let (printed, _) = expect(&env.operator(), "quarantine park --aggregate order/1", 0).await?;
    assert_eq!(printed, "nothing to park: no such event is retrying\n");
    let (document, _) = env.operator_json("quarantine park --all", 0).await?;
    assert_eq!((&document["verb"], &document["became"]["parked"]), (&json!("park"), &json!(1)), "{document}");
    assert_eq!(document["outcomes"][0]["became"], "parked");
    let requests = env.requests().await?;
    assert_eq!(requests[0].0, "park");
    assert_eq!(requests[0].1["aggregates"].as_array().map(Vec::len), Some(1), "{requests:?}");
    Ok(())
}

#[tokio::test]
async fn discard_needs_confirmation_and_requests_only_matching_rows() -> Result<()> {
    let env = TestEnv::with_operator("quarantine discard").await?;
    env.park_some().await?;
    let (printed, stderr) = expect(&env.operator(), "quarantine discard --aggregate order/1", 2).await?;
    assert_eq!(printed, "");
    assert!(
        stderr.contains("discarding loses 3 events of 1 aggregate (") && stderr.contains("--yes"),
        "{stderr}"
    );
    let (document, _) = env.operator_json("quarantine discard --reason follower", 2).await?;
    assert_eq!((&document["asked"], &document["events"]), (&json!(false), &json!(2)));
    let (printed, _) = expect(&env.operator(), "quarantine discard --id m-6", 1).await?;
    assert_eq!(printed, "nothing to discard: no such event is quarantined or retrying\n");
    assert!(env.requests().await?.is_empty());

    let (document, _) = env
        .operator_json("quarantine discard --aggregate order/1 --reason follower --id m-2 --yes", 0)
        .await?;
    assert_eq!(document["became"]["discarded"], 1, "{document}");
    assert_eq!(document["outcomes"][0]["became"], "discarded");
    let requests = env.requests().await?;
    assert_eq!(requests[0].0, "discard");
    assert_eq!((&requests[0].1["aggregates"], &requests[0].1["positions"]), (&json!([]), &json!(["0/A0/2"])));
    // A request names whole aggregates only if no other filter narrows it.
    for args in ["--aggregate order/1 --aggregate order/2/a", "--all"] {
        expect(&env.operator(), &format!("quarantine discard {args} --yes --no-wait"), 0).await?;
    }
    let requests = env.requests().await?;
    let lists =
        |request: &Value| ["aggregates", "positions"].map(|list| request[list].as_array().map(Vec::len));
    assert_eq!(lists(&requests[1].1), [Some(1), Some(1)], "{requests:?}");
    assert_eq!(lists(&requests[2].1), [Some(1), Some(1)], "released rows are included: {requests:?}");
    Ok(())
}

#[tokio::test]
async fn large_request_is_split_into_rows_within_one_transaction() -> Result<()> {
    let env = TestEnv::with_operator("quarantine many").await?;
    park_many(&env, 2500).await?;
    let (printed, _) = expect(&env.operator(), "quarantine retry --all --no-wait", 0).await?;
    assert_eq!(printed, "requests 1 to 3: retry 2500 events, with 2500 aggregates\n");
    let sizes = "select string_agg(jsonb_array_length(argument -> 'aggregates')::text, ' ' order by id)
                   || ' ' || count(distinct xmin::text) from postrider.command";
    assert_eq!(env.text(sizes).await?, "1000 1000 500 1");
    Ok(())
}
