//! `cargo xtask shop`: runs the example of `docs/shop.md` through an outage of its card service.

mod fixture;
mod manual;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use testenv::{LIMIT, Sql, Worker, eventually};
use xtask::workspace;

use fixture::Fixture;

/// Parts of the commands that start the two relays and the two services.
const JOBS: [&str; 4] = ["slot=orders", "slot=payments", "orders.py", "payments.mjs"];

/// For orders 1 to 7: what happens, and then the order, the payment and the cents that were charged and refunded.
const EXPECTED: [(&str, &str); 7] = [
    ("paid at once", "confirmed paid 1999 0"),
    ("card declined", "cancelled declined 0 0"),
    ("placed in the outage", "confirmed paid 2500 0"),
    ("placed in the outage, as version 1", "confirmed paid 1250 0"),
    ("paid after its timer", "cancelled refunded 4200 4200"),
    ("declined after its timer", "cancelled declined 0 0"),
    ("free, so it needs no card", "confirmed paid 0 0"),
];

/// An order as the previous version of the service would have written it.
const VERSION_1: &str = r#"
    insert into orders (id, cents) values ('4', 1250);
    select postrider.emit('order', '4', 'placed', '{"euros": 12.5}', correlation_id => 'checkout-4')"#;

const ORDERS: &str = "select string_agg(id || ' ' || status, ', ' order by id) from orders";
const DEFERRED: &str = "select string_agg(aggregate || ' ' || state, ', ' order by aggregate, number)
    from postrider.inbox_deferred";

pub(crate) async fn run(root: &Path) -> Result<()> {
    check(root, &workspace::build_relay(root)?).await
}

pub(crate) async fn check(root: &Path, binary: &Path) -> Result<()> {
    let fixture = Fixture::new(root, binary).await?;
    let mut jobs = JOBS.iter().map(|name| fixture.start(name)).collect::<Result<Vec<_>>>()?;
    let (orders, payments) = (fixture.connect("orders").await?, fixture.connect("payments").await?);
    let shop = Shop { fixture: &fixture, orders, payments };
    let story = async {
        shop.trade().await?;
        shop.check_results().await?;
        shop.verify().await?;
        shop.check_probes_without_database().await
    };
    if let Err(error) = story.await {
        for (name, job) in JOBS.iter().zip(&jobs) {
            let log = job.log();
            eprintln!("The log of {name} ends with:\n{}", log[log.len().saturating_sub(40)..].join("\n"));
        }
        return Err(error);
    }
    for (name, job) in JOBS.iter().zip(&mut jobs) {
        let exit = job.terminate().await?;
        ensure!(exit.success(), "stop {name}: {exit}\n{}", job.log().join("\n"));
    }
    println!("Every order ended correctly.");
    Ok(())
}

struct Shop<'a> {
    fixture: &'a Fixture,
    orders: Sql,
    payments: Sql,
}

impl Shop<'_> {
    async fn trade(&self) -> Result<()> {
        let cards = self.start_cards()?;
        self.wait_probes("200 ready").await?;
        println!("Both services are ready. Placing orders 1 and 2.");
        self.place(["1 1999 900", "2 250000 1"]).await?;
        wait_for(&self.orders, ORDERS, "1 confirmed, 2 cancelled").await?;
        wait_for(&self.payments, "select count(*)::text from payments", "2").await?;

        cards.kill().await?;
        println!("The card service is down. Placing orders 3 to 7.");
        self.orders.batch_execute(VERSION_1).await.context("place order 4")?;
        self.place(["3 2500 900", "5 4200 1", "6 250000 1", "7 0 900"]).await?;
        let orders = "1 confirmed, 2 cancelled, 3 pending, 4 pending, 5 cancelled, 6 cancelled, 7 confirmed";
        wait_for(&self.orders, ORDERS, orders).await?;
        // `overdue` and `cancelled` wait behind `placed`.
        let deferred = "order/3 retrying, order/4 retrying, order/5 retrying, order/5 blocked, order/5 blocked, \
            order/6 retrying, order/6 blocked, order/6 blocked";
        wait_for(&self.payments, DEFERRED, deferred).await?;
        self.wait_probes("200 ready").await?;
        let list = self.fixture.shell.run(self.fixture.manual.commands("See what waits")?).await?;
        ensure!(list.contains("order/5"), "find order 5 in the output of `postrider inbox list`:\n{list}");
        println!("Order 7 is confirmed, and the timer has cancelled 5 and 6. These messages wait:\n\n{list}");

        let _cards = self.start_cards()?;
        println!("The card service is back. Nobody intervenes.");
        // Orders handles three timers and five payments, including the late one.
        let completed = "select count(*)::text from postrider.inbox where status = 'completed'";
        wait_for(&self.orders, completed, "8").await?;
        // Payments handles seven placed orders, three timers and seven closed orders.
        wait_for(&self.payments, completed, "17").await?;
        wait_for(&self.payments, DEFERRED, "").await
    }

    /// Compares both databases and the card service's ledger with what each order should have come to.
    async fn check_results(&self) -> Result<()> {
        let print_row = |order: &str, result: &str, story: &str| {
            let cells: Vec<_> = result.split(' ').map(|cell| format!("{cell:<10}")).collect();
            println!("{order:<6} {} {story}", cells.join(" "));
        };
        println!();
        print_row("order", "status payment charged refunded", "");
        for (order, (story, expected)) in (1..).zip(EXPECTED) {
            let ledger = |kind: &str| {
                let entry = self.fixture.shell.folder.join(format!("ledger/{kind}-{order}"));
                fs::read_to_string(entry).unwrap_or_else(|_| "0".to_owned())
            };
            let status =
                text(&self.orders, &format!("select status from orders where id = '{order}'")).await?;
            let query = format!("select status from payments where order_id = '{order}'");
            let payment = text(&self.payments, &query).await?;
            let result = format!("{status} {payment} {} {}", ledger("charge"), ledger("refund"));
            print_row(&order.to_string(), &result, story);
            ensure!(result == expected, "end order {order} as {expected}");
        }
        println!();
        let unlinked = "select string_agg(event_type, ' ') from postrider.outbox
            where correlation_id is distinct from 'checkout-' || aggregate_id
            or causation_id is null and event_type not in ('placed', 'overdue')";
        for sql in [&self.orders, &self.payments] {
            let events = text(sql, unlinked).await?;
            ensure!(events.is_empty(), "trace these events to their checkout: {events}");
        }
        Ok(())
    }

    /// Each order has a timer, but only three of them have fired.
    async fn verify(&self) -> Result<()> {
        let printed =
            self.fixture.shell.run(self.fixture.manual.commands("Check that nothing is missing")?).await?;
        println!("`postrider verify` compares each outbox with the inboxes of its consumers:\n\n{printed}");
        let counts = |name: &str| -> Vec<_> {
            printed.lines().filter_map(|line| line.strip_prefix(name)?.split_whitespace().next()).collect()
        };
        ensure!(counts("handled") == ["17", "3", "5"], "count the events that the services have handled");
        ensure!(["waiting", "missing", "unknown"].map(counts) == [["0"; 3]; 3], "find no other events");
        Ok(())
    }

    async fn check_probes_without_database(&self) -> Result<()> {
        self.orders.batch_execute("alter role orders nologin; alter role payments nologin").await?;
        let disconnect =
            "select pg_terminate_backend(pid) from pg_stat_activity where usename in ('orders', 'payments')";
        self.orders.batch_execute(disconnect).await?;
        self.wait_probes("503 database: ").await?;
        self.orders.batch_execute("alter role orders login; alter role payments login").await?;
        self.wait_probes("200 ready").await
    }

    fn start_cards(&self) -> Result<Worker> {
        self.fixture.start("cards.py")
    }

    /// Runs the page's command with other arguments: the order, its cents and the seconds to pay.
    async fn place<const N: usize>(&self, orders: [&str; N]) -> Result<()> {
        let command = self.fixture.manual.commands("Place an order")?;
        let script = orders.map(|arguments| command.replace("1 1999 900", arguments)).concat();
        self.fixture.shell.run(&script).await.map(drop)
    }

    async fn wait_probes(&self, prefix: &str) -> Result<()> {
        eventually(format!("both probes to answer {prefix:?}"), LIMIT, async || {
            Ok(self.fixture.probes().await.iter().all(|answer| answer.starts_with(prefix)).then_some(()))
        })
        .await
    }
}

async fn text(sql: &Sql, query: &str) -> Result<String> {
    let row = sql.query_one(query, &[]).await.with_context(|| format!("run {query}"))?;
    Ok(row.get::<_, Option<String>>(0).unwrap_or_default())
}

async fn wait_for(sql: &Sql, query: &str, expected: &str) -> Result<()> {
    let result =
        eventually(expected, LIMIT, async || Ok((text(sql, query).await? == expected).then_some(()))).await;
    let found = text(sql, query).await?;
    result.with_context(|| format!("get the expected result of `{query}`, which is {found:?}"))
}
