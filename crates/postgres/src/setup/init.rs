//! What `postrider init` makes: schema, tables, publication, then slot, and the slot's record.
//!
//! It creates what is missing and changes nothing that is there. The publication comes before the slot:
//! a slot can read nothing that was written before its publication.

use crate::backfill::{self, Backfill};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::relay_row;
use crate::schema::{self, FUNCTION, RELATION};
use crate::stream::create_slot::SlotOptions;
use crate::stream::progress::Progress;
use crate::target::{RelayTarget, TableName, literal, quoted};

/// One object of `init`, and the statement that makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// What it is, such as `publication postrider`.
    pub object: String,
    /// It is there.
    pub present: bool,
    /// The statement, without a semicolon.
    pub sql: String,
    /// Who may create it.
    pub(crate) needs: Needs,
}

impl Planned {
    /// It is in place now.
    pub(crate) fn made(self) -> Progress {
        Progress::Object { object: self.object, created: !self.present }
    }
}

/// What it takes to create an object, which decides the cure of 42501.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// CREATE on the database.
    Database,
    /// CREATE on the schema `postrider`, and what is in it for one's own.
    Schema,
    /// CREATE on the database, and these tables for one's own.
    Tables(Vec<TableName>),
    /// CREATEROLE.
    Role,
    /// REPLICATION.
    Replication,
}

impl Admin {
    /// Every object in order, for `--dry-run`.
    pub async fn init_plan(&self, target: &RelayTarget, options: SlotOptions) -> Result<Vec<Planned>, Error> {
        let mut plan = self.tables(target).await?;
        plan.push(self.publication(target).await?);
        let inspection = self.inspect(target).await?;
        plan.push(Planned {
            object: format!("slot {}", target.slot()),
            present: inspection.slot.is_some(),
            sql: self.create_slot_sql(target, options),
            needs: Needs::Replication,
        });
        plan.push(Planned {
            object: record_of(target),
            present: inspection.slot.is_some() && inspection.record.is_some(),
            sql: relay_row::WRITE
                .replace("$1::text", &literal(target.slot()))
                .replace("$2::text", &literal(target.publication()))
                .trim()
                .to_owned(),
            needs: Needs::Schema,
        });
        Ok(plan)
    }

    /// Creates what is missing, then checks everything as [`Admin::check`] does.
    pub async fn init(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        self.init_with_backfill(target, options, None, on_progress).await
    }

    /// The same; `existing` are rows of before the slot that are to be sent first ([`crate::BackfillReader`]). They can
    /// be told only while the slot is created.
    pub async fn init_with_backfill(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        for planned in self.tables(target).await? {
            self.make(planned, on_progress).await?;
        }
        // Tables of the user's own are the user's to create.
        self.inspect(target).await?.check_tables(target)?;
        self.make(self.publication(target).await?, on_progress).await?;
        self.ensure_slot(target, options, backfill, on_progress).await
    }

    async fn make(
        &self,
        planned: Planned,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        if let Err(error) = self.create(&planned).await {
            return Err(self.with_owner_hint(error, &planned, "postrider init").await);
        }
        on_progress(planned.made());
        Ok(())
    }

    /// Creates it if it is missing.
    pub(crate) async fn create(&self, planned: &Planned) -> Result<(), Error> {
        if planned.present {
            return Ok(());
        }
        self.batch(&format!("create the {}", planned.object), Operation::Create, &planned.sql).await
    }

    /// The same error; if a right is missing, with what it takes to create the object by `command`. No transaction may
    /// be open: the server is asked who owns what.
    pub(crate) async fn with_owner_hint(&self, error: Error, planned: &Planned, command: &str) -> Error {
        match error {
            Error::Stop(problem) if problem.reason == Reason::Rights => {
                self.who_may(*problem, planned, command).await.map_or_else(|error| error, Error::from)
            }
            other => other,
        }
    }

    async fn who_may(
        &self,
        mut problem: FatalProblem,
        planned: &Planned,
        command: &str,
    ) -> Result<FatalProblem, Error> {
        let (things, owners) = match &planned.needs {
            Needs::Database | Needs::Replication => return Ok(problem),
            Needs::Role => {
                problem.why = format!(
                    "role {} may not create a role, which belongs to the whole server; somebody with CREATEROLE does",
                    self.0.server.user
                );
                problem.cure = vec![format!("create {} nologin", planned.object)];
                return Ok(problem);
            }
            Needs::Schema => {
                ("the schema postrider and what is in it".to_owned(), OWNERS_OF_SCHEMA.to_owned())
            }
            Needs::Tables(tables) => {
                let may = "select where has_database_privilege(current_database(), 'create')";
                if self.query("look who may create", Operation::Create, may, &[]).await?.is_empty() {
                    return Ok(problem);
                }
                let names: Vec<String> = tables.iter().map(TableName::to_string).collect();
                (format!("the tables {}", names.join(", ")), owners_of(tables))
            }
        };
        let owners = self.query("look who may create", Operation::Create, &owners, &[]).await?;
        let owners: Vec<&str> = owners.iter().map(|row| row.get(0)).collect();
        let user = self.0.server.user.as_str();
        let who = match owners[..] {
            [one] if one != user => one,
            _ => "a superuser",
        };
        problem.why = format!(
            "role {user} may not create this; {things} belong to {}: run it as {who}",
            owners.join(" and ")
        );
        problem.cure = vec![command.to_owned()];
        Ok(problem)
    }

    /// Creates the slot if it is missing, records it if it is not recorded, and checks the whole.
    pub(crate) async fn ensure_slot(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        let verdict = self.inspect(target).await?.check(target);
        let (made, recorded) = match verdict.as_ref().map_err(|problem| problem.reason) {
            Ok(()) => (false, false),
            Err(Reason::SlotUnrecorded) => (false, true),
            Err(Reason::NoSlot) => (true, true),
            Err(_) => return verdict.map_err(Error::from),
        };
        let begun = recorded && self.has_started_backfill(target).await?;
        if recorded && !made && (begun || backfill.is_some()) {
            return Err(backfill::slot_already_exists(target).into());
        }
        if let Some(backfill) = backfill.filter(|_| recorded) {
            self.create_slot_with_backfill(target, options, backfill, on_progress).await?;
        } else if made {
            if begun {
                self.delete_backfill(target).await?;
            }
            self.create_slot(target, options, on_progress).await?;
        }
        on_progress(Progress::Object { object: format!("slot {}", target.slot()), created: made });
        if recorded && backfill.is_none() {
            let names = [target.slot(), target.publication()];
            self.query("record the slot", Operation::Relay, relay_row::WRITE, &names).await?;
        }
        on_progress(Progress::Object { object: record_of(target), created: recorded });
        self.check(target, None).await.map(drop)
    }

    /// The schema, the tables in it, their indexes, and the function that writes into the outbox.
    async fn tables(&self, target: &RelayTarget) -> Result<Vec<Planned>, Error> {
        let outbox = TableName::default_outbox();
        let mut tables = ["command", "relay", "quarantine", "existing"].map(TableName::ours).to_vec();
        if target.tables().contains(&outbox) {
            tables.insert(0, outbox);
        }
        let mut plan = vec![Planned {
            object: "schema postrider".to_owned(),
            present: self.exists("select from pg_namespace where nspname = $1", "postrider").await?,
            sql: schema::create_schema().to_owned(),
            needs: Needs::Database,
        }];
        for table in tables {
            plan.push(Planned {
                present: self.exists(RELATION, &table.table).await?,
                sql: schema::create_table(&table.table).to_owned(),
                object: format!("table {table}"),
                needs: Needs::Schema,
            });
        }
        for (table, column, upgrade) in schema::upgrades() {
            let is_old = self.exists(RELATION, table).await?
                && !self.exists(COLUMN, &format!("{table}.{column}")).await?;
            if is_old {
                plan.push(Planned {
                    object: format!("columns of the table postrider.{table}"),
                    present: false,
                    sql: upgrade.to_owned(),
                    needs: Needs::Schema,
                });
            }
        }
        for (name, sql) in schema::indexes() {
            let index = TableName::ours(name);
            plan.push(Planned {
                present: self.exists(RELATION, name).await?,
                sql: sql.to_owned(),
                object: format!("index {index}"),
                needs: Needs::Schema,
            });
        }
        if target.tables().contains(&TableName::default_outbox()) {
            plan.push(Planned {
                object: "function postrider.emit".to_owned(),
                present: self.exists(FUNCTION, "emit").await?,
                sql: schema::create_emit().to_owned(),
                needs: Needs::Schema,
            });
        }
        Ok(plan)
    }

    async fn publication(&self, target: &RelayTarget) -> Result<Planned, Error> {
        let publication = target.publication();
        let tables = [target.tables(), &[TableName::ours("command")]].concat();
        let covered: Vec<String> = tables.iter().map(TableName::to_string).collect();
        Ok(Planned {
            object: format!("publication {}", quoted(publication)),
            present: self.exists("select from pg_publication where pubname = $1", publication).await?,
            sql: format!(
                "create publication {} for table {}\n  with (publish = 'insert', \
                 publish_via_partition_root = true)",
                quoted(publication),
                covered.join(", "),
            ),
            needs: Needs::Tables(tables),
        })
    }

    async fn exists(&self, statement: &str, name: &str) -> Result<bool, Error> {
        Ok(!self.query("look what is there", Operation::Relay, statement, &[name]).await?.is_empty())
    }
}

/// Answers a row if `postrider.relay` has a column named `$1`.
const COLUMN: &str = "select from pg_attribute a join pg_class c on c.oid = a.attrelid
    join pg_namespace n on n.oid = c.relnamespace
    where n.nspname = 'postrider' and c.relname || '.' || a.attname = $1";

/// Answers the owners by name.
const OWNERS_OF_SCHEMA: &str = "
    with ours as (select oid, nspowner from pg_namespace where nspname = 'postrider')
    select pg_get_userbyid(owner)::text from (
        select nspowner from ours
        union select relowner from pg_class where relnamespace in (select oid from ours)
        union select proowner from pg_proc where pronamespace in (select oid from ours)) of_each (owner)
    order by 1";

/// The same of tables.
fn owners_of(tables: &[TableName]) -> String {
    let name = |name: &TableName| format!("({}, {})", literal(&name.schema), literal(&name.table));
    let names: Vec<String> = tables.iter().map(name).collect();
    format!(
        "select distinct pg_get_userbyid(c.relowner)::text
         from pg_class c join pg_namespace n on n.oid = c.relnamespace
         where (n.nspname, c.relname) in ({}) order by 1",
        names.join(", ")
    )
}

fn record_of(target: &RelayTarget) -> String {
    format!("record of the slot {} in postrider.relay", target.slot())
}
