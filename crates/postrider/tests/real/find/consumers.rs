//! `find` and `erase` in the inbox of a described consumer, which has a database of its own.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::process::{Account, WorkDir};
use testenv::relay::Program;
use testenv::{Scope, Sql};

use super::{emit, find, operator, wait_found};
use crate::support::{BINARY, MARKER, TestEnv, expect};

/// Does what a consumer library does, for a handler that records the ids in `effects`.
const CONSUMER: &str = "
create table effects (number serial, id text);
create function deliver(id text, aggregate text, seq bigint, failure text) returns text language plpgsql as $$
declare
    verdict text := failure;
begin
    if failure is null then
        verdict := postrider.inbox_claim_in_order('billing', id, 'orders', 'secret', aggregate, seq, true);
    end if;
    if verdict = 'process' then
        insert into effects (id) values (id);
    elsif verdict not in ('duplicate', 'stale') then
        return postrider.inbox_defer('billing', id, 'secret', '{}', case failure when 'failed' then interval '1 hour' else '0' end,
            nullif(verdict, 'defer'), 'no ink', 'q', 'orders', aggregate, seq);
    end if;
    return verdict;
end $$;
create function run_due() returns void language plpgsql as $$
declare
    m record;
    verdict text;
begin
    loop
        m := postrider.inbox_take('billing', 'q');
        exit when m.verdict = 'idle';
        continue when m.verdict <> 'retry';
        verdict := postrider.inbox_claim_in_order('billing', m.message_id, m.source, m.body, m.aggregate, m.seq, true, null, m.number);
        insert into effects (id) select m.message_id where verdict = 'process';
        perform postrider.inbox_settle(m.number, m.attempt, '0', case verdict when 'early' then verdict end);
    end loop;
end $$";

struct Billing {
    env: TestEnv,
    scope: Scope,
    inbox: Sql,
    directory: WorkDir,
    /// An operator, with a description of the consumer.
    program: Program,
}

impl Billing {
    async fn new(test: &str) -> Result<Self> {
        let (env, scope) = (TestEnv::new(test).await?, Scope::shared("billing").await?);
        expect(&Program::new(BINARY).set("postgres.url", scope.admin_url()), "init --inbox", 0).await?;
        let (program, role, inbox) =
            (operator(&env).await?, env.scope.named("operator"), scope.connect().await?);
        let grants = format!(
            "grant usage on schema postrider to {role}; grant execute on all functions in schema postrider to {role};
             grant select, insert, update, delete on all tables in schema postrider to {role}"
        );
        inbox.batch_execute(&format!("{CONSUMER}; {grants}")).await?;
        let directory = WorkDir::create("config", Account::current())?;
        let billing = Self { env, scope, inbox, directory, program };
        let program = billing.described("postrider.toml", "relay-secret")?;
        Ok(Self { program, ..billing })
    }

    /// Describes billing with this password, and a consumer that gets none of the tests' events.
    fn described(&self, file: &str, password: &str) -> Result<Program> {
        let (queue, url) =
            (self.env.name(), self.scope.postgres_url(&self.env.scope.named("operator"), password));
        let text = format!(
            "[[consumer]]\nname = 'billing'\nqueue = '{queue}'\nbind = ['order.*']\nsource = 'orders'\ninbox = '{url}'\n\
             [[consumer]]\nname = 'mail'\nbind = ['customer.*']\ninbox = false"
        );
        Ok(self.program.clone().env("POSTRIDER_CONFIG", self.directory.write(file, &text)?))
    }

    async fn emit(&self, order: &str, seq: i64) -> Result<String> {
        emit(&self.env, order, "changed", &format!(", aggregate_seq => {seq}")).await
    }

    async fn deliver(
        &self,
        id: &str,
        order: &str,
        seq: Option<i64>,
        failure: Option<&str>,
    ) -> Result<String> {
        let statement = "select deliver($1, 'order/' || $2, $3, $4)";
        Ok(self.inbox.query_one(statement, &[&id, &order, &seq, &failure]).await?.get(0))
    }

    /// Runs the due retries, and returns the handled ids and then the deferred ones.
    async fn ids(&self) -> Result<[Vec<String>; 2]> {
        self.inbox.batch_execute("select run_due()").await?;
        let statement = "select array(select id from effects order by number),
            array(select message_id from postrider.inbox_deferred order by number)";
        let row = self.inbox.query_one(statement, &[]).await?;
        Ok([row.get(0), row.get(1)])
    }

    async fn erase(&self, selection: &str) -> Result<Value> {
        let (report, _) = expect(&self.program, &format!("erase {selection} --yes --json"), 0).await?;
        Ok(serde_json::from_str::<Value>(&report)?["consumers"].take())
    }
}

fn states(events: &[Value]) -> Vec<&str> {
    events
        .iter()
        .filter_map(|event| event["consumers"].as_array())
        .flatten()
        .filter_map(|at| at["state"].as_str())
        .collect()
}

/// Runs the command at the end of a consumer's next step.
async fn take_step(program: &Program, event: &Value) -> Result<()> {
    let step =
        event["consumers"][0]["next_step"].as_str().and_then(|step| step.split_once("run: postrider "));
    expect(program, step.with_context(|| format!("find a command in {event}"))?.1, 0).await.map(drop)
}

#[tokio::test]
async fn find_follows_an_event_into_a_consumer_and_offers_no_replay_for_a_failure() -> Result<()> {
    let billing = Billing::new("find consumers").await?;
    let (env, program) = (&billing.env, &billing.program);
    let mut relay = env.start_relay().await?;
    let mut ids = Vec::new();
    for order in ["1", "2", "2", "3", "4"] {
        ids.push(emit(env, order, "placed", "").await?);
    }
    let events = wait_found(program, "--all", &["delivered"; 5]).await?;
    assert_eq!(states(&events), ["queued"; 5]);

    env.wait_messages(&ids).await?;
    for (id, (order, failure)) in
        ids.iter().zip([("1", None), ("2", Some("poison")), ("2", None), ("3", Some("failed"))])
    {
        billing.deliver(id, order, None, failure).await?;
    }
    let events = find(program, "--all").await?;
    assert_eq!(states(&events), ["handled", "stopped", "deferred", "deferred", "missing"]);
    let (page, _) = expect(program, "find --aggregate order/2 --aggregate order/3", 0).await?;
    ensure!(
        page.contains("billing stopped") && page.contains("(failed: no ink)") && !page.contains("replay"),
        "{page}"
    );
    ensure!(page.contains(&format!("it waits behind {} (poison: no ink)", ids[1])), "{page}");

    take_step(program, &events[2]).await?;
    billing.ids().await?;
    assert_eq!(states(&find(program, "--aggregate order/2").await?), ["handled"; 2]);
    take_step(program, &events[4]).await?;
    env.wait_message(&ids[4]).await?;

    let (page, stderr) =
        expect(&billing.described("wrong.toml", "mistyped")?, "find --aggregate order/3", 0).await?;
    ensure!(
        page.contains("consumer billing, unknown: its inbox could not be read") && !page.contains("replay"),
        "{page}"
    );
    ensure!(!(page + &stderr).contains("mistyped"), "the password is hidden");
    relay.expect_drain().await
}

#[tokio::test]
async fn the_deletion_of_an_erased_person_is_handled() -> Result<()> {
    let billing = Billing::new("erase consumers").await?;
    let mut ids = Vec::new();
    for seq in 1..=5 {
        ids.push(billing.emit("7", seq).await?);
    }
    // The second event has stopped and was pruned, the third waits behind it, and the last two have not arrived.
    for (id, (seq, failure)) in ids.iter().zip([(1, None), (2, Some("poison")), (3, None)]) {
        billing.deliver(id, "7", Some(seq), failure).await?;
    }
    billing.env.execute("delete from postrider.outbox where aggregate_seq <= 2").await?;
    billing.deliver("other", "8", None, Some("poison")).await?;
    let before = billing.ids().await?;

    let erase = "erase --aggregate order/7";
    let (preview, _) = expect(&billing.program, erase, 2).await?;
    ensure!(
        preview.contains("consumer billing: would erase 2 deferred messages; it would skip 2 other"),
        "{preview}"
    );
    let (_, error) =
        expect(&billing.described("wrong.toml", "mistyped")?, &format!("{erase} --yes"), 1).await?;
    ensure!(error.contains("\"billing\", so nothing was erased"), "{error}");
    assert_eq!(billing.env.text("select count(*)::text from postrider.outbox").await?, "3");
    assert_eq!(billing.ids().await?, before);

    assert_eq!(
        billing.erase("--aggregate order/7").await?,
        json!([{"name": "billing", "deferred": 2, "skipped": 2}])
    );
    assert_eq!(billing.deliver(&ids[3], "7", Some(4), Some("poison")).await?, "duplicate");
    assert_eq!(billing.deliver("deleted", "7", Some(6), None).await?, "process");
    assert_eq!(billing.ids().await?, [vec![&*ids[0], "deleted"], vec!["other"]]);
    Ok(())
}

#[tokio::test]
async fn erasing_single_events_frees_the_later_ones_and_keeps_the_earlier_ones() -> Result<()> {
    let billing = Billing::new("erase single").await?;
    let mut ids = Vec::new();
    for seq in 1..=5 {
        ids.push(billing.emit("7", seq).await?);
    }
    // The first event never arrives, so the second stops as early.
    assert_eq!(billing.deliver(&ids[1], "7", Some(2), None).await?, "stopped");
    assert_eq!(billing.erase(&format!("--id {} --id {}", ids[0], ids[3])).await?[0]["skipped"], 2);
    assert_eq!(billing.ids().await?, [vec![&*ids[1]], vec![]]);
    assert_eq!(billing.deliver(&ids[2], "7", Some(3), None).await?, "process");
    billing.deliver(&ids[4], "7", Some(5), None).await?;
    assert_eq!(billing.ids().await?, [vec![&*ids[1], &ids[2], &ids[4]], vec![]]);

    let (failing, deleted) = (billing.emit("8", 1).await?, billing.emit("8", 2).await?);
    billing.deliver(&failing, "8", Some(1), Some("poison")).await?;
    billing.deliver(&deleted, "8", Some(2), None).await?;
    assert_eq!(billing.erase(&format!("--id {failing}")).await?[0]["deferred"], 1);
    assert_eq!(billing.ids().await?, [vec![&*ids[1], &ids[2], &ids[4], &deleted], vec![]]);
    Ok(())
}

#[tokio::test]
async fn the_number_of_a_quarantined_event_is_skipped_with_or_without_its_row() -> Result<()> {
    let billing = Billing::new("erase quarantined").await?;
    let mut relay = billing.env.start_relay().await?;
    for order in ["7", "8"] {
        emit(
            &billing.env,
            order,
            "placed",
            &format!(", aggregate_seq => 1, headers => '{{\"tags\": [\"{MARKER}\"]}}'"),
        )
        .await?;
    }
    let events = wait_found(&billing.program, "--all", &["quarantined"; 2]).await?;
    ensure!(states(&events).is_empty(), "no consumer can have them: {events:#?}");
    billing.env.execute("delete from postrider.outbox where aggregate_id = '8'").await?;
    billing.erase("--aggregate order/7 --aggregate order/8").await?;
    for order in ["7", "8"] {
        assert_eq!(billing.deliver(order, order, Some(2), None).await?, "process");
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn the_steps_for_a_consumer_that_is_not_described_are_safe() -> Result<()> {
    let billing = Billing::new("erase by hand").await?;
    billing.deliver("failing", "7", Some(1), Some("poison")).await?;
    let own = Program::new(BINARY).set("postgres.url", billing.scope.admin_url());
    expect(&own, "inbox discard --consumer billing --aggregate order/7 --yes", 0).await?;
    billing
        .inbox
        .batch_execute("select postrider.inbox_resynchronise('billing', 'order/7', 5, 'orders')")
        .await?;
    assert_eq!(billing.deliver("deleted", "7", Some(5), None).await?, "process");
    Ok(())
}
