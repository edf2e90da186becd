//! Creates the databases of tests. Copying a template is several times cheaper than installing a schema again.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use anyhow::{Context as _, Result};

use crate::servers::addresses::Addresses;
use crate::servers::postgres::sql::Sql;
use crate::servers::roles::Roles;
use crate::wait::{LIMIT, eventually};

/// Creates the database `name` with the objects of the script `schema`, which may be empty.
pub(super) async fn create(server: &Addresses, name: &str, schema: &str) -> Result<Roles> {
    let sql = Sql::connect(&server.admin_url("postgres")).await?;
    let template = match schema {
        "" => "template1".to_owned(),
        _ => format!("schema_{:016x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(schema)),
    };
    if !schema.is_empty() && !exists(&sql, &template).await? {
        // The lock ends with the session.
        sql.execute("select pg_advisory_lock(hashtext($1))", &[&template])
            .await
            .context("wait for a template")?;
        if !exists(&sql, &template).await? {
            create_template(server, &sql, &template, schema, name).await?;
        }
    }
    copy(&sql, &template, name).await?;
    Roles::of(&sql, name).await
}

/// Builds the template under the name `draft`, so that a test that is interrupted leaves no incomplete one.
async fn create_template(
    server: &Addresses,
    sql: &Sql,
    template: &str,
    schema: &str,
    draft: &str,
) -> Result<()> {
    copy(sql, "template1", draft).await?;
    let installer = Sql::connect(&server.admin_url(draft)).await?;
    // A copy keeps the grants of its template. A role that the schema needs must therefore not be named after the draft.
    installer.batch_execute("set postrider.shared_roles = on").await?;
    installer.batch_execute(schema).await.context("install the schema")?;
    drop(installer);
    // The server itself would wait for only five seconds.
    eventually("the template's session to end", LIMIT, async || {
        let sessions = sql.query("select from pg_stat_activity where datname = $1", &[&draft]).await?;
        Ok(sessions.is_empty().then_some(()))
    })
    .await?;
    let rename = format!("alter database \"{draft}\" rename to {template}");
    sql.batch_execute(&rename).await.context("name the template")
}

async fn exists(sql: &Sql, name: &str) -> Result<bool> {
    let found = sql.query_opt("select from pg_database where datname = $1", &[&name]).await;
    Ok(found.context("look for a template")?.is_some())
}

async fn copy(sql: &Sql, template: &str, name: &str) -> Result<()> {
    // From PostgreSQL 15 on, the default strategy writes the whole template to the WAL, which the walsenders of all
    // other tests then have to read.
    let version: String =
        sql.query_one("show server_version_num", &[]).await.context("read the version")?.get(0);
    let strategy = if version.starts_with("14") { "" } else { "strategy file_copy" };
    let create = format!("create database \"{name}\" template {template} {strategy}");
    sql.batch_execute(&create).await.with_context(|| format!("create database {name}"))
}
