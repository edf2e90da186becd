//! `postrider init`: creates the schema, tables, publication and slot, and records the slot.
//!
//! The publication is created before the slot, because a slot cannot decode WAL older than its publication.

use crate::backfill::{self, Backfill};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::relay_row;
use crate::schema::{self, FUNCTION, RELATION};
use crate::stream::create_slot::SlotOptions;
use crate::stream::progress::Progress;
use crate::target::{RelayTarget, TableName, literal, quoted};

/// One step of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The object's kind and name, such as `publication postrider`.
    pub object: String,
    /// Whether the object already exists.
    pub present: bool,
    /// The statement, without a semicolon.
    pub sql: String,
    /// The privileges needed to create it.
    pub(crate) needs: Needs,
}

impl Planned {
    /// The progress report for the completed step.
    pub(crate) fn made(self) -> Progress {
        Progress::Object { object: self.object, created: !self.present }
    }
}

/// The privileges needed to create an object, which determine the advice for SQLSTATE 42501.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// CREATE on the database.
    Database,
    /// CREATE on the schema `postrider`, and ownership of its objects.
    Schema,
    /// CREATE on the database, and ownership of these tables.
    Tables(Vec<TableName>),
    /// CREATEROLE.
    Role,
    /// REPLICATION.
    Replication,
}

impl Admin {
    /// Lists the steps of `init` without running them.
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

    /// Like [`Self::init`], but also prepares a backfill of the rows that are older than the slot. Those rows
    /// can be identified only while the slot is being created.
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
        // Custom outbox tables are never created here.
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

    /// Creates the object if it is missing.
    pub(crate) async fn create(&self, planned: &Planned) -> Result<(), Error> {
        if planned.present {
            return Ok(());
        }
        self.batch(&format!("create the {}", planned.object), Operation::Create, &planned.sql).await
    }

    /// Adds to a privilege error which role should run `command`. This queries the server, so call it outside
    /// the failed transaction.
    pub(crate) async fn with_owner_hint(&self, error: Error, planned: &Planned, command: &str) -> Error {
        match error {
            Error::Stop(problem) if problem.reason == Reason::Rights => {
                self.suggest_owner(*problem, planned, command).await.map_or_else(|error| error, Error::from)
            }
            other => other,
        }
    }

    async fn suggest_owner(
        &self,
        mut problem: FatalProblem,
        planned: &Planned,
        command: &str,
    ) -> Result<FatalProblem, Error> {
        let (objects, owners) = match &planned.needs {
            Needs::Database | Needs::Replication => return Ok(problem),
            Needs::Role => {
                problem.why =
                    format!("role {} may not create a role; that requires CREATEROLE", self.0.server.user);
                problem.cure = vec![format!("create {} nologin", planned.object)];
                return Ok(problem);
            }
            Needs::Schema => ("the schema postrider and its objects".to_owned(), OWNERS_OF_SCHEMA.to_owned()),
            Needs::Tables(tables) => {
                let may = "select where has_database_privilege(current_database(), 'create')";
                if self.query("look up privileges", Operation::Create, may, &[]).await?.is_empty() {
                    return Ok(problem);
                }
                let names: Vec<String> = tables.iter().map(TableName::to_string).collect();
                (format!("the tables {}", names.join(", ")), owners_of(tables))
            }
        };
        let owners = self.query("look up owners", Operation::Create, &owners, &[]).await?;
        let owners: Vec<&str> = owners.iter().map(|row| row.get(0)).collect();
        let user = self.0.server.user.as_str();
        let who = match owners[..] {
            [one] if one != user => one,
            _ => "a superuser",
        };
        problem.why = format!(
            "role {user} may not create this; {objects} belong to {}: run it as {who}",
            owners.join(" and ")
        );
        problem.cure = vec![command.to_owned()];
        Ok(problem)
    }

    /// Creates and records the slot if necessary, then runs [`Admin::check`].
    pub(crate) async fn ensure_slot(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        let result = self.inspect(target).await?.check(target);
        let (made, recorded) = match result.as_ref().map_err(|problem| problem.reason) {
            Ok(()) => (false, false),
            Err(Reason::SlotUnrecorded) => (false, true),
            Err(Reason::NoSlot) => (true, true),
            Err(_) => return result.map_err(Error::from),
        };
        let backfill_started = recorded && self.has_started_backfill(target).await?;
        if recorded && !made && (backfill_started || backfill.is_some()) {
            return Err(backfill::slot_already_exists(target).into());
        }
        if let Some(backfill) = backfill.filter(|_| recorded) {
            self.create_slot_with_backfill(target, options, backfill, on_progress).await?;
        } else if made {
            if backfill_started {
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
        Ok(!self.query("check for existing objects", Operation::Relay, statement, &[name]).await?.is_empty())
    }
}

/// Answers a row if `postrider.relay` has a column named `$1`.
const COLUMN: &str = "select from pg_attribute a join pg_class c on c.oid = a.attrelid
    join pg_namespace n on n.oid = c.relnamespace
    where n.nspname = 'postrider' and c.relname || '.' || a.attname = $1";

/// Lists the owners of the schema `postrider` and its objects.
const OWNERS_OF_SCHEMA: &str = "
    with ours as (select oid, nspowner from pg_namespace where nspname = 'postrider')
    select pg_get_userbyid(owner)::text from (
        select nspowner from ours
        union select relowner from pg_class where relnamespace in (select oid from ours)
        union select proowner from pg_proc where pronamespace in (select oid from ours)) of_each (owner)
    order by 1";

/// A query that lists the owners of these tables.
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
