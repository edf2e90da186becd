//! The logins and privileges in PostgreSQL that the consumers and their operators need.
//!
//! A login is created only if the configuration names it and it does not exist. No password is ever changed.

use anyhow::bail;
use postrider_config::{Config, Consumer, build};
use postrider_postgres::connect::roles::{CONSUMER, OPERATOR, RELAY, RoleNames};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, RelayTarget, Server, TableName, literal};
use postrider_terminal::{notice, print};

use super::arguments::ApplyArgs;

const WHAT: &str = "grant the privileges";

/// Finds a row unless the schema exists and belongs to a role whose privileges the session lacks.
const MAY_GRANT: &str = "select where not exists (
    select from pg_namespace where nspname = 'postrider' and not pg_has_role(nspowner, 'usage'))";

/// The tables that the commands read in an inbox.
const INBOX_TABLES: &str = "postrider.inbox, postrider.inbox_deferred, postrider.inbox_window, \
    postrider.inbox_sequence, postrider.inbox_discarded_seq";
/// The functions that they call.
const INBOX_FUNCTIONS: &str = "postrider.inbox_retry, postrider.inbox_discard, postrider.inbox_prune, \
    postrider.inbox_duplicate_window, postrider.inbox_resynchronise, \
    postrider.inbox_horizon, postrider.inbox_key, postrider.inbox_stranded, postrider.inbox_schema_version";

/// Runs statements in one database, or only prints them.
struct Grantor<'a> {
    admin: &'a Admin,
    dry_run: bool,
    names: RoleNames,
}

impl<'a> Grantor<'a> {
    /// Returns `None` if the session's role may not grant anything.
    async fn new(admin: &'a Admin, args: &ApplyArgs) -> anyhow::Result<Option<Self>> {
        if !args.dry_run && !admin.exists(WHAT, Operation::Connect, MAY_GRANT, &[]).await? {
            let Server { user, database, .. } = admin.server();
            let cause =
                format!("the role {user} does not own the schema postrider of the database {database}");
            if args.admin.is_some() || !args.operator.is_empty() {
                bail!("{WHAT}: {cause}; give its owner with --admin");
            }
            notice(&format!("no privileges were granted, because {cause}; to grant them, give --admin"));
            return Ok(None);
        }
        Ok(Some(Self { admin, dry_run: args.dry_run, names: RoleNames::read(admin).await? }))
    }

    async fn exists(&self, role: &str) -> anyhow::Result<bool> {
        let statement = "select from pg_roles where rolname = $1";
        Ok(self.admin.exists(WHAT, Operation::Connect, statement, &[role]).await?)
    }

    /// This database's role for one of the standard names, if it has been created.
    async fn standard(&self, name: &'static str) -> anyhow::Result<Option<&str>> {
        let name = self.names.of(name);
        Ok(self.exists(name).await?.then_some(name))
    }

    async fn run(&self, statement: &str) -> anyhow::Result<()> {
        if !self.dry_run {
            self.admin.batch(WHAT, Operation::Create, statement).await?;
        }
        print(&format!("  {statement};\n"))
    }

    /// Creates the role with which `server` logs in, unless it exists.
    async fn create_login(&self, server: &Server, attributes: &str) -> anyhow::Result<()> {
        if self.exists(server.user()).await? {
            return Ok(());
        }
        let statement = format!("create role {} login{attributes}", quoted(server.user()));
        let password =
            server.password_verifier()?.map(|verifier| format!(" password {}", literal(&verifier)));
        if !self.dry_run {
            let statement = statement.clone() + password.as_deref().unwrap_or_default();
            self.admin.batch("create a login", Operation::Create, &statement).await?;
        }
        let remark = if password.is_some() { "  -- with the password from the configuration" } else { "" };
        print(&format!("  {statement};{remark}\n"))
    }

    async fn require(&self, role: &str, named_by: &str) -> anyhow::Result<()> {
        if !self.dry_run && !self.exists(role).await? {
            bail!(
                "{WHAT}: {named_by} names the role {role:?}, which does not exist on the server of the database {}; create \
                 it, and repeat this command",
                self.admin.server().database()
            );
        }
        Ok(())
    }

    async fn allow_inbox_commands(&self, role: &str) -> anyhow::Result<()> {
        let role = quoted(role);
        self.run(&format!("grant usage on schema postrider to {role}")).await?;
        self.run(&format!("grant select, insert, update, delete on {INBOX_TABLES} to {role}")).await?;
        self.run(&format!("grant execute on function {INBOX_FUNCTIONS} to {role}")).await
    }

    async fn allow_pruning(&self, target: &RelayTarget, role: &str) -> anyhow::Result<()> {
        let tables = target.tables().iter().map(|table| (table, "select, update, delete"));
        for (table, privileges) in
            tables.chain(target.archive.iter().map(|table| (table, "select, insert, delete")))
        {
            if table.schema != TableName::default_outbox().schema {
                self.run(&format!("grant usage on schema {} to {role}", quoted(&table.schema))).await?;
            }
            self.run(&format!("grant {privileges} on {table} to {role}")).await?;
        }
        let has_partitions = "select where to_regproc('postrider.drop_outbox_partition') is not null";
        if self.admin.exists(WHAT, Operation::Connect, has_partitions, &[]).await? {
            let functions = "postrider.create_outbox_partitions, postrider.drop_outbox_partition";
            self.run(&format!("grant execute on function {functions} to {role}")).await?;
        }
        Ok(())
    }
}

/// Lets the consumer's program use its inbox, and the operators inspect, repair and prune it. `own_server` has the login
/// with which commands read an inbox that is not in the outbox's database.
pub(super) async fn for_inbox(
    inbox: &Admin,
    config: &Config,
    consumer: &Consumer,
    own_server: Option<&Server>,
    args: &ApplyArgs,
) -> anyhow::Result<()> {
    let Some(grantor) = Grantor::new(inbox, args).await? else { return Ok(()) };
    if let Some(user) = &consumer.postgres_user {
        grantor.require(user, "postgres_user").await?;
        grantor.run(&format!("grant {} to {}", grantor.names.of(CONSUMER), quoted(user))).await?;
    }
    let mut operators = Vec::new();
    if let Some(server) = own_server {
        grantor.create_login(server, "").await?;
        operators.push(server.user());
        for role in args.operator.iter().filter(|role| *role != server.user()) {
            grantor.require(role, "--operator").await?;
            operators.push(role);
        }
    } else {
        operators.extend(grantor.standard(OPERATOR).await?);
        operators.extend(grantor.standard(RELAY).await?.filter(|_| config.prune.older_than.is_some()));
    }
    for role in operators.into_iter().filter(|role| *role != inbox.server().user()) {
        grantor.allow_inbox_commands(role).await?;
    }
    Ok(())
}

/// Creates the relay's login, and lets the operators prune, and also the relay if it is configured to.
pub(super) async fn for_outbox(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    args: &ApplyArgs,
) -> anyhow::Result<()> {
    let Some(grantor) = Grantor::new(admin, args).await? else { return Ok(()) };
    let has_privileges = "select where has_table_privilege($1, 'postrider.consumer', 'update')";
    let roles = grantor.standard(RELAY).await?.zip(grantor.standard(OPERATOR).await?);
    let Some((relay, operator)) = (match roles {
        Some((relay, _)) if admin.exists(WHAT, Operation::Connect, has_privileges, &[relay]).await? => roles,
        _ => None,
    }) else {
        if args.operator.is_empty() && grantor.exists(build::server(config)?.user()).await? {
            return Ok(());
        }
        bail!(
            "{WHAT}: the database lacks Postrider's roles; run postrider init --roles, and repeat this command"
        );
    };
    print(&format!("relay {}\n", target.slot()))?;
    // A member does not inherit the attribute.
    let replicates = "select from pg_roles where rolname = $1 and rolreplication";
    let replication =
        if admin.exists(WHAT, Operation::Connect, replicates, &[relay]).await? { " replication" } else { "" };
    grantor.create_login(&build::server(config)?, &format!("{replication} in role {relay}")).await?;
    grantor.allow_pruning(target, operator).await?;
    if config.prune.older_than.is_some() {
        grantor.allow_pruning(target, relay).await?;
    }
    for role in &args.operator {
        grantor.require(role, "--operator").await?;
        grantor.run(&format!("grant {operator} to {}", quoted(role))).await?;
    }
    Ok(())
}
