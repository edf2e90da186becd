//! One test's database, quorum queue and queue for dead letters.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::INBOX_SQL;
use testenv::consumer::{Message, Properties, Queue, QueueKind, Value, publish};
use testenv::{Addresses, LIMIT, Pair, PostgresOptions, RabbitMqOptions, Scope, Sql, Worker, eventually};
use tokio::sync::OnceCell;

pub(crate) const PASSWORD: &str = "secret";

/// The arguments of a queue that stays in order when one consumer takes over from another.
pub(crate) const ORDERED: &[(&str, Value)] =
    &[("x-single-active-consumer", Value::Bool(true)), ("x-delivery-limit", Value::Int(i32::MAX))];

/// The examples update `report`. The drivers call `handle`, which fails for the type `fail`, and fails the first
/// two attempts for the types `flaky` and `echo`. For `card` it fails while the card service is down, and for `disconnect`
/// it ends its session. For `conflict` it reports six serialization failures and deadlocks before it succeeds, and for
/// `increment` it updates the row of `report` that the tenant names.
const SCHEMA: &str = "
    create table report (id text primary key, counter bigint not null, total bigint not null default 0);
    insert into report values ('daily', 0);
    create table handled (
        position serial, id text, type text, tenant text, body bytea, correlation text,
        transaction xid8 default pg_current_xact_id(), at timestamptz default clock_timestamp(),
        isolation text default current_setting('transaction_isolation'));
    create table card_service as select true as up;
    create sequence flaky_calls;
    create sequence conflict_calls;
    create function handle(id text, type text, tenant text, body bytea, correlation text)
    returns int language plpgsql as $$
    begin
        insert into handled (id, type, tenant, body, correlation) values (id, type, tenant, body, correlation);
        if type = 'disconnect' then
            perform pg_terminate_backend(pg_backend_pid());
        end if;
        -- A failure behind another handler is not an attempt, so it must not use up one of the two.
        if type in ('flaky', 'echo') then
            if (select count(*) > 1 from handled where transaction = pg_current_xact_id())
                and (select last_value < 2 from flaky_calls)
            then
                raise 'out of stock';
            end if;
        end if;
        if type = 'fail' or (type in ('flaky', 'echo') and nextval('flaky_calls') <= 2) then
            raise 'out of stock' using detail = 'Failing row contains (4111-1111).';
        end if;
        if type = 'card' and not (select up from card_service) then
            raise 'the card service is down';
        end if;
        if type = 'conflict' and nextval('conflict_calls') <= 6 then
            raise 'conflict' using errcode = (array['40001', '40P01'])[currval('conflict_calls') % 2 + 1];
        end if;
        if type = 'increment' then
            update report set counter = counter + 1 where report.id = tenant;
            perform pg_sleep(0.002);
        end if;
        return 0;
    end $$;
    grant all on report, card_service, handled, handled_position_seq, flaky_calls, conflict_calls to public";

/// Lists the deferred messages, such as `E-1 stopped poison, E-2 blocked`.
pub(crate) const STORED: &str =
    "select string_agg(concat_ws(' ', coalesce(message_id, '-'), state, reason), ', ' order by number)
    from postrider.inbox_deferred";

pub(crate) struct TestEnv {
    pub(crate) scope: Scope,
    pub(crate) admin: Sql,
    pub(crate) queue: Queue,
    pub(crate) parking: Queue,
    /// The consumer's login, a member of `postrider_consumer`.
    pub(crate) role: String,
}

impl TestEnv {
    pub(crate) async fn new() -> Result<Self> {
        Self::with_queue(&[]).await
    }

    pub(crate) async fn with_queue(arguments: &[(&str, Value)]) -> Result<Self> {
        Self::at(shared_servers().await?, arguments).await
    }

    pub(crate) async fn on_servers(servers: &Pair, arguments: &[(&str, Value)]) -> Result<Self> {
        Self::at(servers.addresses(), arguments).await
    }

    pub(crate) async fn at(servers: Addresses, arguments: &[(&str, Value)]) -> Result<Self> {
        let scope = new_scope(servers, "clients").await?;
        Self::create(&scope.named("q"), scope, arguments).await
    }

    /// A virtual host with the queue `reports` that the manual's examples consume.
    pub(crate) async fn for_examples(arguments: &[(&str, Value)]) -> Result<Self> {
        let mut scope = new_scope(shared_servers().await?, "example").await?;
        scope.take_vhost().await?;
        Self::create("reports", scope, arguments).await
    }

    async fn create(queue: &str, scope: Scope, arguments: &[(&str, Value)]) -> Result<Self> {
        let admin = scope.connect().await?;
        let role = scope.named("r");
        let create_role =
            format!("create role {role} login password '{PASSWORD}' in role postrider_consumer");
        admin.batch_execute(&create_role).await?;
        let url = scope.amqp_url();
        let parking = Queue::declare(&url, &format!("{queue}.parked"), QueueKind::Classic, &[]).await?;
        let queue = Queue::declare(&url, queue, QueueKind::Quorum, arguments).await?;
        Ok(Self { scope, admin, queue, parking, role })
    }

    /// Declares `QUEUE.0`, `QUEUE.1` and so on. There is no exchange, so a test chooses each message's partition.
    pub(crate) async fn declare_partitions(&self, count: u16) -> Result<Vec<Queue>> {
        let mut partitions = Vec::new();
        for number in 0..count {
            let name = format!("{}.{number}", self.queue.name());
            partitions.push(Queue::declare(self.queue.url(), &name, QueueKind::Quorum, ORDERED).await?);
        }
        Ok(partitions)
    }

    pub(crate) fn database_url(&self) -> String {
        self.scope.postgres_url(&self.role, PASSWORD)
    }

    /// The consumer's URL for a proxy or a pooler on this port.
    pub(crate) fn database_url_at(&self, port: u16) -> String {
        self.scope.on_postgres_port(port).postgres_url(&self.role, PASSWORD)
    }

    /// Starts an example with the variables that the manual sets.
    pub(crate) fn start_example(&self, mut command: Command, database_url: &str) -> Result<Program> {
        command.env("DATABASE_URL", database_url).env("AMQP_URL", self.queue.url());
        Worker::start(command).map(Program)
    }

    pub(crate) async fn send(&self, messages: impl IntoIterator<Item = Message>) -> Result<()> {
        publish(self.queue.url(), "", self.queue.name(), messages.into_iter().collect()).await
    }

    /// Runs statements in which `ROLE` stands for the consumer's login.
    pub(crate) async fn execute(&self, statements: &str) -> Result<()> {
        Ok(self.admin.batch_execute(&statements.replace("ROLE", &self.role)).await?)
    }

    /// The single value of a query, as text. `ROLE` stands for the consumer's login.
    pub(crate) async fn text(&self, query: &str) -> Result<String> {
        let query = query.replace("ROLE", &self.role);
        let row = self.admin.query_one(&format!("select coalesce(({query})::text, '')"), &[]).await;
        Ok(row.with_context(|| format!("run {query}"))?.get(0))
    }

    pub(crate) async fn number(&self, query: &str) -> Result<u32> {
        self.text(query).await?.parse().with_context(|| format!("read the result of {query}"))
    }

    pub(crate) async fn wait_until(&self, query: &str) -> Result<()> {
        eventually(query, LIMIT, async || Ok((self.text(query).await? == "true").then_some(()))).await
    }

    pub(crate) async fn wait_handled(&self, count: usize) -> Result<()> {
        self.wait_until(&format!("select count(*) >= {count} from handled")).await
    }

    /// How many sessions the consumer's login has on the server.
    pub(crate) async fn sessions(&self) -> Result<u32> {
        self.number("select count(*) from pg_stat_activity where usename = 'ROLE'").await
    }

    /// Opens a transaction that blocks the drivers' handler until it ends.
    pub(crate) async fn block_handler(&self) -> Result<Sql> {
        let blocker = self.scope.connect().await?;
        blocker.batch_execute("begin; lock handled in share mode").await?;
        Ok(blocker)
    }

    pub(crate) async fn wait_blocked(&self, sessions: usize) -> Result<()> {
        self.wait_until(&format!(
            "select count(*) >= {sessions} from pg_stat_activity
             where datname = current_database() and wait_event_type = 'Lock'"
        ))
        .await
    }

    /// Waits until [`STORED`] returns this text.
    pub(crate) async fn wait_stored(&self, expected: &str) -> Result<()> {
        let result = self.wait_until(&format!("select coalesce(({STORED}), '') = '{expected}'")).await;
        let found = self.text(STORED).await?;
        result.with_context(|| format!("the stored messages are: {found}"))
    }

    /// Waits for these deferred messages, and then discards them.
    pub(crate) async fn discard_stored(&self, expected: &str) -> Result<()> {
        self.wait_stored(expected).await?;
        self.execute("select postrider.inbox_discard(number) from postrider.inbox_deferred").await
    }

    /// Forgets all messages, so that the next part of a scenario can use the same idle consumer and the same ids.
    pub(crate) async fn reset(&self) -> Result<()> {
        self.wait_until("select count(*) = 0 from postrider.inbox_deferred").await?;
        self.execute(
            "delete from handled; delete from postrider.inbox; delete from postrider.inbox_sequence;
             select setval('flaky_calls', 1, false)",
        )
        .await
    }

    /// Checks that no failure has been counted, and that no message has ever been deferred.
    pub(crate) async fn expect_no_failure(&self) -> Result<()> {
        let attempts = self.text("select count(*) from postrider.inbox where attempts > 1").await?;
        ensure!(attempts == "0", "{attempts} messages have needed several attempts");
        let deferred = self.text("select is_called from postrider.inbox_deferred_number_seq").await?;
        ensure!(deferred == "false", "a message has been deferred");
        Ok(())
    }

    /// Checks which ids were handled, in order and separated by spaces.
    ///
    /// The marker sent here has the aggregate of [`message`], so it is handled after all earlier messages.
    pub(crate) async fn expect_handled(&self, ids: &str) -> Result<()> {
        // Wait first, because the marker could overtake a message that is early or not yet requeued.
        self.wait_handled(ids.split_whitespace().count()).await?;
        self.send([message("marker")]).await?;
        self.wait_until("select count(*) > 0 from handled where id = 'marker'").await?;
        let handled = "select string_agg(id, ' ' order by position) from handled where id <> 'marker'";
        assert_eq!(self.text(handled).await?, ids);
        Ok(())
    }
}

/// A child process whose last output is shown if the test fails.
pub(crate) struct Program(pub(crate) Worker);

impl Program {
    /// Sends SIGTERM and expects a clean exit. The JVM reports 143 after it has run its shutdown hooks.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        let status = self.0.terminate().await?;
        ensure!(matches!(status.code(), Some(0 | 143)), "the program did not stop cleanly: {status}");
        Ok(())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let log = self.0.log();
        for line in &log[log.len().saturating_sub(40)..] {
            eprintln!("{line}");
        }
    }
}

pub(crate) fn message(id: &str) -> Message {
    typed(id, "placed")
}

/// A persistent message with the body `{}`. An empty id is left out. All have one aggregate, to keep them in order
/// with several workers.
pub(crate) fn typed(id: &str, event_type: &str) -> Message {
    let properties = Properties {
        message_id: (!id.is_empty()).then(|| id.to_owned()),
        message_type: Some(event_type.to_owned()),
        content_type: Some("application/json".to_owned()),
        delivery_mode: Some(2),
        ..Properties::default()
    };
    Message { properties, headers: aggregate("42"), body: b"{}".to_vec() }
}

/// A message with an aggregate of its own, which is named after its id.
pub(crate) fn alone(id: &str, event_type: &str, body: &str) -> Message {
    Message { headers: aggregate(id), body: body.into(), ..typed(id, event_type) }
}

/// The headers of an aggregate whose type needs escaping.
pub(crate) fn aggregate(id: &str) -> Vec<(String, Value)> {
    vec![text_header("aggregate_type", r"a/b\"), text_header("aggregate_id", id)]
}

pub(crate) fn text_header(name: &str, value: &str) -> (String, Value) {
    (name.to_owned(), Value::Text(value.to_owned()))
}

async fn new_scope(servers: Addresses, test: &str) -> Result<Scope> {
    let mut scope = Scope::with_schema(servers, test, &[INBOX_SQL, SCHEMA].concat()).await?;
    // Each copy of the template has its role `postrider_consumer`, and must keep that if a test installs the schema again.
    scope.share_roles().await?;
    Ok(scope)
}

pub(crate) async fn shared_servers() -> Result<Addresses> {
    static SERVERS: OnceCell<Pair> = OnceCell::const_new();
    if std::env::var_os(testenv::pair::SHARED).is_some() {
        return testenv::pair::shared().await.cloned();
    }
    let mut postgres = PostgresOptions::for_sharing();
    // Several tests at a time can run six loops with eight workers each.
    postgres.settings.push(("max_connections".to_owned(), "500".to_owned()));
    let is_chosen = std::env::var("TESTENV_SERVERS")
        .is_ok_and(|servers| servers == "next" || servers.contains("rabbitmq="));
    let rabbitmq = || if is_chosen { Ok(RabbitMqOptions::default()) } else { RabbitMqOptions::current() };
    SERVERS.get_or_try_init(async || Pair::start(postgres, rabbitmq()?).await).await.map(Pair::addresses)
}
