//! Works out which roles serve the relay, the operators and the consumers, and collects their needs for each database.

use anyhow::bail;
use postrider_config::{Config, Consumer, InboxLogin, build};
use postrider_postgres::connect::roles::{CONSUMER, OPERATOR, RELAY, RoleNames};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, RelayTarget, Server};

use super::needs::{self, Need, OPERATOR_IN_INBOX, RELAY_IN_INBOX, What};
use super::{ApplyArgs, WHAT};

const EXISTS: &str = "select from pg_roles where rolname = $1";
const HAS_ROLE: &str = "select from pg_roles r, pg_roles g where r.rolname = $1 and g.rolname = $2 and pg_has_role(r.oid, g.oid, 'usage')";
const IS_GRANTED: &str =
    "select from pg_roles where rolname = $1 and has_table_privilege(oid, 'postrider.consumer', 'update')";
const REPLICATES: &str = "select from pg_roles where rolname = $1 and rolreplication";
const HAS_PARTITIONS: &str = "select where to_regproc('postrider.drop_outbox_partition') is not null";

/// Finds a row if the role $1 has the privileges of the owner of our table $2. A missing table will belong to this login.
const OWNS: &str = "
select from pg_roles r where rolname = $1 and pg_has_role(r.oid, coalesce(
    (select relowner from pg_class where relnamespace = to_regnamespace('postrider') and relname = $2),
    (select oid from pg_roles where rolname = current_user)), 'usage')";

/// The needs in one database, in the order in which they can be met.
pub(super) struct Database {
    pub(super) admin: Admin,
    pub(super) needs: Vec<Need>,
}

pub(super) async fn survey(
    (config, target, args): (&Config, &RelayTarget, &ApplyArgs),
    outbox: &Admin,
    inboxes: &[(&Consumer, Admin)],
) -> anyhow::Result<Vec<Database>> {
    let mut survey = Survey::begin(config, args, outbox).await?;
    for (consumer, inbox) in inboxes {
        survey.inbox_login(consumer, inbox)?;
    }
    survey.outbox(config, target).await?;
    let login = survey.login.user().to_owned();
    survey.admit(outbox, args.operator.iter().chain([&login]));
    for (consumer, inbox) in inboxes {
        Box::pin(survey.inbox(consumer, inbox)).await?;
    }
    Ok(survey.databases)
}

struct Survey<'a> {
    args: &'a ApplyArgs,
    outbox: &'a Admin,
    /// The login of `postgres.url`.
    login: Server,
    /// That login is an operator's, and not the relay's.
    is_operator: bool,
    /// The standard roles of the relay and the operators, if the outbox's database has them.
    standard: Option<(String, String)>,
    /// The roles through which the relay gets privileges on the outbox's server.
    relay_roles: Vec<String>,
    /// The role of the consumers that was chosen for each inbox so far.
    consumer_roles: Vec<(Admin, String)>,
    databases: Vec<Database>,
}

impl<'a> Survey<'a> {
    async fn begin(config: &Config, args: &'a ApplyArgs, outbox: &'a Admin) -> anyhow::Result<Self> {
        let (login, names) = (build::server(config)?, RoleNames::read(outbox).await?);
        let (user, relay, operator) = (login.user(), names.of(RELAY), names.of(OPERATOR));
        let has_roles =
            holds(outbox, IS_GRANTED, &[relay]).await? && holds(outbox, EXISTS, &[operator]).await?;
        if !has_roles && (!args.operator.is_empty() || !holds(outbox, EXISTS, &[user]).await?) {
            bail!(
                "{WHAT}: the database lacks Postrider's roles; run postrider init --roles, and repeat this command"
            );
        }
        let is_operator = has_roles
            && !holds(outbox, HAS_ROLE, &[user, relay]).await?
            && (args.operator.iter().any(|role| role == user)
                || holds(outbox, HAS_ROLE, &[user, operator]).await?);
        let standard = has_roles.then(|| (relay.to_owned(), operator.to_owned()));
        let (relay_roles, consumer_roles, databases) = (Vec::new(), Vec::new(), Vec::new());
        Ok(Self { args, outbox, login, is_operator, standard, relay_roles, consumer_roles, databases })
    }

    /// Adds needs, apart from those that an earlier consumer has added. Roles belong to the whole server.
    fn add(&mut self, admin: &Admin, needs: impl IntoIterator<Item = Need>) {
        let mut new = Vec::new();
        for need in needs {
            let is_known = match need.what {
                What::Login(_) => self.creates(admin, &need.role),
                _ => self
                    .databases
                    .iter()
                    .any(|known| is_same_database(&known.admin, admin) && known.needs.contains(&need)),
            };
            if !is_known && !new.contains(&need) {
                new.push(need);
            }
        }
        match self.databases.last_mut().filter(|last| is_same_database(&last.admin, admin)) {
            Some(last) => last.needs.extend(new),
            None => self.databases.push(Database { admin: admin.clone(), needs: new }),
        }
    }

    /// Lets these logins connect. That is missing only if the privilege has been revoked from `PUBLIC`.
    fn admit<'r>(&mut self, admin: &Admin, logins: impl IntoIterator<Item = &'r String>) {
        let database = admin.server().database();
        self.add(admin, logins.into_iter().map(|login| What::Connect(database.to_owned()).of(login)));
    }

    /// Whether this login is created on the server of `admin` if it is missing.
    fn creates(&self, admin: &Admin, role: &str) -> bool {
        let on_server = self.databases.iter().filter(|known| known.admin.endpoint() == admin.endpoint());
        on_server
            .flat_map(|known| &known.needs)
            .any(|need| need.role == role && matches!(need.what, What::Login(_)))
    }

    async fn require(&self, admin: &Admin, role: &str, named_by: &str) -> anyhow::Result<()> {
        if !self.creates(admin, role) && !holds(admin, EXISTS, &[role]).await? {
            bail!(
                "{WHAT}: {named_by} names the role {role:?}, which does not exist on the server of the database {}; create \
                 it, and repeat this command",
                admin.server().database()
            );
        }
        Ok(())
    }

    /// The logins come first, because `--operator` may name one of them.
    fn inbox_login(&mut self, consumer: &Consumer, inbox: &Admin) -> anyhow::Result<()> {
        let is_created = match consumer.inbox.login() {
            InboxLogin::Same => false,
            InboxLogin::SameName => !self.is_operator,
            InboxLogin::Own => true,
        };
        if is_created && let Some(server) = consumer.inbox_server()? {
            self.add(inbox, [What::Login(server.password_verifier()?).of(server.user())]);
        }
        Ok(())
    }

    /// Gives the logins their roles. Operators may prune, and so may the relay if it is configured to.
    async fn outbox(&mut self, config: &Config, target: &RelayTarget) -> anyhow::Result<()> {
        let (outbox, args, user) = (self.outbox, self.args, self.login.user().to_owned());
        let Some((relay, operator)) = self.standard.clone() else {
            self.relay_roles.push(user);
            return Ok(());
        };
        self.relay_roles.push(relay.clone());
        if !self.is_operator && !holds(outbox, HAS_ROLE, &[&user, &relay]).await? {
            if outbox.server().user() == user || holds(outbox, OWNS, &[&user, "relay"]).await? {
                // It has its privileges in another way.
                self.relay_roles.push(user);
            } else {
                self.add(outbox, [What::Login(self.login.password_verifier()?).of(&user)]);
                // A member does not inherit the attribute.
                if holds(outbox, REPLICATES, &[&relay]).await? {
                    self.add(outbox, [What::Replication.of(&user)]);
                }
                self.add(outbox, [What::MemberOf(relay.clone()).of(&user)]);
            }
        }
        let has_partitions = holds(outbox, HAS_PARTITIONS, &[]).await?;
        self.add(outbox, needs::pruning(target, has_partitions, &operator));
        if config.prune.older_than.is_some() {
            self.add(outbox, needs::pruning(target, has_partitions, &relay));
        }
        for role in &args.operator {
            self.require(outbox, role, "--operator").await?;
            self.add(outbox, [What::MemberOf(operator.clone()).of(role)]);
        }
        Ok(())
    }

    /// Lets the consumer's program use its inbox, the operators repair it, and the relay watch and prune it.
    async fn inbox(&mut self, consumer: &Consumer, inbox: &Admin) -> anyhow::Result<()> {
        let group = self.consumer_role(inbox).await?;
        if let Some(user) = &consumer.postgres_user {
            self.require(inbox, user, "postgres_user").await?;
            if !holds(inbox, OWNS, &[user, "inbox"]).await? {
                self.add(inbox, [What::MemberOf(group).of(user)]);
            }
        }
        let (is_beside_outbox, login) = (is_same_database(inbox, self.outbox), consumer.inbox.login());
        let user = consumer.inbox_server()?.as_ref().unwrap_or(&self.login).user().to_owned();
        let mut operators = self.args.operator.clone();
        let relays = match login {
            InboxLogin::Same if is_beside_outbox => {
                operators = self.standard.iter().map(|(_, operator)| operator.clone()).collect();
                self.relay_roles.clone()
            }
            InboxLogin::Same => {
                operators.extend(self.is_operator.then(|| user.clone()));
                self.relay_roles.clone()
            }
            InboxLogin::SameName if !self.is_operator => vec![user.clone()],
            InboxLogin::SameName | InboxLogin::Own => {
                operators.push(user.clone());
                Vec::new()
            }
        };
        for role in without_owners(inbox, operators).await? {
            self.require(inbox, &role, "--operator").await?;
            self.add(inbox, OPERATOR_IN_INBOX.of(&role));
        }
        for role in without_owners(inbox, relays).await? {
            if is_beside_outbox {
                self.add(inbox, RELAY_IN_INBOX.of(&role));
                continue;
            }
            let statement =
                "select datname::text, oid::text from pg_database where datname = current_database()";
            let rows = inbox.query(WHAT, Operation::Connect, statement, &[]).await?;
            let monitor = needs::monitor_role(rows[0].get(0), rows[0].get(1));
            self.add(inbox, [What::Group.of(&monitor)]);
            self.add(inbox, RELAY_IN_INBOX.of(&monitor));
            self.add(inbox, [What::MemberOf(monitor).of(&role)]);
        }
        self.admit(inbox, self.args.operator.iter().chain(&consumer.postgres_user).chain([&user]));
        Ok(())
    }

    /// The role of the inbox's consumers. Of the inboxes that a server has yet to get, only the first gets the standard name.
    async fn consumer_role(&mut self, inbox: &Admin) -> anyhow::Result<String> {
        if let Some((_, name)) = self.consumer_roles.iter().find(|(known, _)| is_same_database(known, inbox))
        {
            return Ok(name.clone());
        }
        let names = RoleNames::read(inbox).await?;
        let mut name = names.of(CONSUMER);
        let is_taken = self
            .consumer_roles
            .iter()
            .any(|(known, taken)| known.endpoint() == inbox.endpoint() && taken == name);
        if is_taken && !names.is_sharing_allowed && !postrider_postgres::preflight::has_inbox(inbox).await? {
            name =
                names.roles.iter().find(|role| role.standard == CONSUMER).map_or(name, |role| &role.private);
        }
        self.consumer_roles.push((inbox.clone(), name.to_owned()));
        Ok(name.to_owned())
    }
}

fn is_same_database(one: &Admin, other: &Admin) -> bool {
    one.endpoint() == other.endpoint() && one.server().database() == other.server().database()
}

async fn holds(admin: &Admin, statement: &str, parameters: &[&str]) -> anyhow::Result<bool> {
    Ok(admin.exists(WHAT, Operation::Connect, statement, parameters).await?)
}

async fn without_owners(inbox: &Admin, roles: Vec<String>) -> anyhow::Result<Vec<String>> {
    let mut others = Vec::new();
    for role in roles {
        if !holds(inbox, OWNS, &[&role, "inbox"]).await? {
            others.push(role);
        }
    }
    Ok(others)
}
