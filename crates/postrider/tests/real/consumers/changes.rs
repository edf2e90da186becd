//! Changing, splitting and retiring a described consumer, and describing what exists already. An operator's login runs the commands.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testenv::Scope;
use testenv::consumer::{Message, Queue, QueueKind, publish, take_ready};
use testenv::relay::Program;

use super::configured;
use crate::support::{LIMIT, Section, TestEnv, command, expect};

/// A service with an inbox and an operator. The consumers' names get the prefix of `names`, because tests share the broker.
struct Service<'a> {
    env: &'a TestEnv,
    names: &'a Scope,
    operator: Program,
}

impl<'a> Service<'a> {
    async fn new(env: &'a TestEnv, names: &'a Scope) -> Result<Self> {
        let (role, password) = (env.scope.named("ops"), testenv::postgres::fast_password("relay-secret"));
        env.execute(&format!("create role {role} login password '{password}'")).await?;
        let operator = env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret"));
        // A consumer that awaits its history gets an inbox and no queue.
        let (admin, _file) =
            configured(&env.admin, "[[consumer]]\nname = 'first'\nbind = '#'\nhistory = true")?;
        expect(&admin, &format!("consumers apply --operator {role}"), 0).await?;
        expect(&operator, "consumers forget first", 0).await?;
        Ok(Self { env, names, operator })
    }

    fn localized(&self, text: &str) -> String {
        ["billing", "receipts"]
            .iter()
            .fold(text.to_owned(), |text, name| text.replace(name, &self.names.named(name)))
    }

    /// Runs a command with these sections, and returns all that it prints.
    async fn run(&self, sections: &str, line: &str, code: i32) -> Result<String> {
        let (program, _file) = configured(&self.operator, &self.localized(sections))?;
        let (stdout, stderr) = expect(&program, &self.localized(line), code).await?;
        Ok(stdout + &stderr)
    }

    /// Runs a procedure of the manual, and returns its file and what it prints.
    async fn follow(&self, heading: &str) -> Result<(String, String)> {
        let procedure = Section::find("consumers.md", heading)?;
        let (sections, mut printed) = (procedure.code_block("toml")?, String::new());
        for line in procedure.code_block("sh")?.lines() {
            printed += &self.run(sections, line.trim_start_matches("postrider "), 0).await?;
        }
        Ok((sections.to_owned(), printed))
    }

    async fn emit(&self, key: &str) -> Result<String> {
        self.env
            .text(&format!("select postrider.emit('{}', '{{}}')::text", key.replace('.', "', '1', '")))
            .await
    }

    async fn send(&self, key: &str) -> Result<String> {
        let id = self.emit(key).await?;
        self.env.wait_message(&id).await?;
        self.env.wait_acknowledged().await?;
        Ok(id)
    }

    fn queue(&self, name: &str) -> Queue {
        Queue::existing(&self.env.scope.amqp_url(), &self.localized(name))
    }

    /// Takes a consumer's messages and records them in its inbox.
    async fn handle(&self, name: &str) -> Result<Vec<String>> {
        let ids: Vec<_> =
            take_ready(&self.queue(name)).await?.iter().map(|it| it.message_id().to_owned()).collect();
        for id in &ids {
            self.env
                .execute(&self.localized(&format!("select postrider.inbox_claim('{name}', '{id}')")))
                .await?;
        }
        Ok(ids)
    }

    async fn delete_queues(&self, names: &[&str]) -> Result<()> {
        for name in names {
            self.queue(name).delete().await?;
            self.queue(&format!("{name}.parked")).delete().await?;
        }
        Ok(())
    }
}

fn billing(patterns: &str) -> String {
    format!("[[consumer]]\nname = 'billing'\nbind = {patterns}\n")
}

#[tokio::test]
async fn a_consumer_is_changed_split_and_retired_as_printed() -> Result<()> {
    let env = TestEnv::new("consumers changes").await?;
    let service = Service::new(&env, &env.scope).await?;
    service.run(&billing("'order.*'"), "consumers apply", 0).await?;
    let mut relay = env.start_relay().await?;
    let (early_refund, shipped) = (service.send("refund.made").await?, service.send("order.shipped").await?);
    let (changed, printed) = service.follow("Changing a consumer").await?;
    ensure!(
        printed.contains("would unbind the pattern \"order.*\"") && printed.contains("optional_keys"),
        "{printed}"
    );
    let (late_shipped, refund) = (service.send("order.shipped").await?, service.send("refund.made").await?);
    assert_eq!(service.handle("billing").await?, [&*shipped, &*refund]);
    service.run(&changed, "verify --until now", 0).await?;

    // A restore loses what was handled before and after the change.
    env.execute("delete from postrider.inbox").await?;
    let report = service.run(&changed, "verify --until now", 1).await?;
    assert_eq!(
        [&early_refund, &shipped, &late_shipped, &refund].map(|id| report.contains(id)),
        [false, true, false, true]
    );
    ensure!(service.run(&changed, &format!("find --id {shipped}"), 0).await?.contains("no record of it"));
    service.run(&changed, "prune --older-than 0s --yes", 1).await?;
    assert_eq!(
        env.text(&format!("select count(*)::text from postrider.outbox where id = '{shipped}'")).await?,
        "1"
    );
    let (program, _file) = configured(&service.operator, &service.localized(&changed))?;
    let repair = command(&program, "verify --until now --repair").await?;
    env.wait_acknowledged().await?;
    assert_eq!(service.handle("billing").await?.len(), 2, "{repair}");

    // A refusal of the second section leaves the first as it is.
    let faulty = billing("'refund.*'") + "[[consumer]]\nname = 'receipts'\nbind = 'order*'";
    ensure!(service.run(&faulty, "consumers apply", 2).await?.contains("whole words"));
    ensure!(service.run(&changed, "consumers apply --dry-run", 0).await?.contains("match the configuration"));

    let (paid, is_split) = (std::cell::RefCell::new(Vec::new()), std::cell::Cell::new(false));
    let write = async {
        while !is_split.get() {
            let id = service.emit("order.paid").await?;
            paid.borrow_mut().push(id);
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        anyhow::Ok(())
    };
    let split = async { service.follow("Splitting a consumer").await.inspect(|_| is_split.set(true)) };
    let ((split, _), ()) = tokio::try_join!(split, write)?;
    let last = service.send("order.paid").await?;
    let (old, new) = (service.handle("billing").await?, service.handle("receipts").await?);
    ensure!(
        paid.take().iter().all(|id| old.contains(id) || new.contains(id)),
        "an event reached neither consumer"
    );
    ensure!(new.contains(&last) && !old.contains(&last));
    service.run(&split, "verify --until now", 0).await?;

    ensure!(service.run(&split, "consumers forget receipts", 1).await?.contains("remove its section"));
    ensure!(service.run(&changed, "consumers forget receipts", 1).await?.contains("consumers apply first"));
    let (_, printed) = service.follow("Retiring a consumer").await?;
    ensure!(printed.contains("rabbitmqctl delete_queue") && !printed.contains("optional_keys"), "{printed}");
    let last = service.send("order.paid").await?;
    assert_eq!((service.handle("billing").await?, service.handle("receipts").await?), (vec![last], vec![]));
    ensure!(service.run("", "consumers forget billing --dry-run", 0).await?.contains("optional_keys"));

    // The events that a stopped relay has not sent keep their binding.
    relay.expect_drain().await?;
    let (unsent, narrow) = (service.emit("order.paid").await?, billing("'refund.*'"));
    ensure!(service.run(&narrow, "consumers apply --wait 1", 1).await?.contains("repeat this command"));
    let mut relay = env.start_relay().await?;
    ensure!(service.run(&narrow, "consumers apply", 0).await?.contains("unbound"));
    assert_eq!(service.handle("billing").await?, [unsent]);

    // A renamed consumer keeps its bindings.
    let renamed = "[[consumer]]\nname = 'other'\nqueue = 'billing'\nbind = 'refund.*'";
    service.run(renamed, "consumers apply", 2).await?;
    service.run(renamed, "consumers forget billing", 0).await?;
    let refund = service.send("refund.made").await?;
    assert_eq!(service.handle("billing").await?, [refund]);
    ensure!(service.run(renamed, "consumers apply", 0).await?.contains("match the configuration"));
    relay.expect_drain().await?;
    service.delete_queues(&["billing", "receipts"]).await
}

#[tokio::test]
async fn a_queue_of_another_tool_is_shared_by_two_services() -> Result<()> {
    let (env, other_env) =
        (TestEnv::new("consumers existing").await?, TestEnv::new("consumers second").await?);
    let (service, other) =
        (Service::new(&env, &env.scope).await?, Service::new(&other_env, &env.scope).await?);
    let queue =
        Queue::declare(&env.scope.amqp_url(), &env.scope.named("billing"), QueueKind::Classic, &[]).await?;
    let mut relay = env.start_relay().await?;
    let before = service.send("order.placed").await?;
    let bound_at =
        env.text("select to_char(now() at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')").await?;
    let lost = service.send("order.placed").await?;
    let both = billing("['order.*', 'ordr.paid']");
    let refusal = service.run(&both, "consumers apply", 2).await?;
    ensure!(refusal.contains("=all") && refusal.contains("=now"), "{refusal}");

    let (program, _file) = configured(&service.operator, &service.localized(&both))?;
    let apply = service.localized(&format!("consumers apply --since billing={bound_at}"));
    let plan: Value =
        serde_json::from_str(&expect(&program, &format!("{apply} --dry-run --json"), 0).await?.0)?;
    let actions: Vec<_> =
        plan["changes"].as_array().into_iter().flatten().map(|change| &change["action"]).collect();
    assert_eq!(json!(actions), json!(["record", "record", "record", "bind", "bind"]), "{plan}");
    expect(&program, &apply, 0).await?;
    let report = service.run(&both, "verify --until now", 1).await?;
    ensure!(report.contains(&lost) && !report.contains(&before), "{report}");
    let report = command(&program, "doctor").await?.stdout;
    ensure!(report.matches("PR-167").count() == 1 && report.contains("\"ordr.paid\""), "{report}");

    // The second service binds the same pattern on the same exchange, and removes it again.
    for patterns in ["'order.*'", "'refund.*'"] {
        let section = billing(patterns) + &format!("exchange = '{}'", env.scope.name());
        ensure!(
            other.run(&section, "consumers apply", 0).await?.contains("does not publish to the exchange")
        );
    }
    let placed = service.send("order.placed").await?;
    assert_eq!(service.handle("billing").await?, [&*placed]);

    // Reading the queue counts towards a delivery limit, which the other tool may have set.
    let restore = "consumers start billing --restored";
    ensure!(service.run(&both, restore, 1).await?.contains("may have a delivery limit"));
    publish(queue.url(), "", queue.name(), vec![Message::default()]).await?;
    let report = service.run(&both, &format!("{restore} --existing-queue"), 0).await?;
    ensure!(report.contains("requeued 1 other message") && report.contains("cannot be checked"), "{report}");
    assert_eq!(queue.wait_take(LIMIT).await?.message_id(), "");
    assert_eq!(service.handle("billing").await?, [lost, placed]);
    relay.expect_drain().await?;
    queue.delete().await
}

#[tokio::test]
async fn a_missing_queue_gets_the_existing_rows_and_is_owed_them() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("consumers backlog").await?).await?;
    env.execute(
        "create table events (id int primary key, aggregate_type text, aggregate_id text, event_type text, payload json,
           occurred_at timestamptz default now());
         insert into events values (1, 'order', '1', 'placed', '{}')",
    )
    .await?;
    let service =
        Service { env: &env, names: &env.scope, operator: env.admin.clone().set("outbox.table", "events") };
    let section = billing("'order.*'");
    ensure!(service.run(&section, "init --existing publish", 1).await?.contains("consumers apply"));
    service.run(&section, "consumers apply", 0).await?;
    service.run(&section, "init --existing publish", 0).await?;
    service.run(&section, "verify --until now", 1).await?;
    assert_eq!(service.handle("billing").await?, ["1"]);
    service.run(&section, "verify --until now", 0).await?;
    service.delete_queues(&["billing"]).await
}

#[tokio::test]
async fn a_record_of_the_previous_release_keeps_its_start() -> Result<()> {
    let env = TestEnv::new("consumers upgrade").await?;
    let service = Service::new(&env, &env.scope).await?;
    service.run(&billing("'order.*'"), "consumers apply", 0).await?;
    let mut relay = env.start_relay().await?;
    let before = service.send("order.placed").await?;
    env.execute("alter table postrider.consumer drop patterns, drop binding_owner; update postrider.consumer set since = now()")
        .await?;
    let lost = service.send("order.placed").await?;
    let expect_loss = async |patterns: &str| {
        let report = service.run(&billing(patterns), "verify --until now", 1).await?;
        ensure!(report.contains(&lost) && !report.contains(&before), "{report}");
        Ok(())
    };
    expect_loss("'order.*'").await?;
    ensure!(service.run(&billing("'order.*'"), "consumers apply", 1).await?.contains("postrider init"));
    expect(&env.admin, "init", 0).await?;
    // Even without an edit, the mark of the bindings must be stored, or the next command could not remove them.
    service.run(&billing("'order.*'"), "consumers apply", 0).await?;
    assert_eq!(env.text("select count(binding_owner)::text from postrider.consumer").await?, "1");
    // This is what `consumers apply` of 0.14.0 writes for a new pattern.
    env.execute("update postrider.consumer set bindings = '{refund.*}', since = now()").await?;
    expect_loss("'refund.*'").await?;
    service.run(&billing("'refund.*'"), "consumers apply", 0).await?;
    expect_loss("'refund.*'").await?;
    relay.expect_drain().await?;
    service.delete_queues(&["billing"]).await
}
