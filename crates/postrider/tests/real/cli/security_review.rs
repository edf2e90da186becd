//! Installs everything as the section "Security review" of `docs/security.md` says, and compares it with the catalog.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use testenv::{Postgres, PostgresOptions};

use crate::support::{TestEnv, expect};

/// Each function that runs as its owner, with each other role that may call it.
const DEFINERS: &str = "
select concat(case when grantee is null then 'The owner' when grantee = 0 then 'PUBLIC' else grantee::regrole::text end,
    ': ', proname)
from pg_proc left join aclexplode(coalesce(proacl, acldefault('f', proowner))) on grantee <> proowner
where pronamespace = 'postrider'::regnamespace and prosecdef";

const ROLES: &str = "
select concat(rolname, ': ', case when rolcanlogin then 'Yes' else 'No' end) from pg_roles
where has_schema_privilege(oid, 'postrider', 'usage') and not rolsuper and rolname !~ '^pg_|^postrider_owner$'";

const PUBLIC_RELATIONS: &str = "
select relname::text from pg_class, aclexplode(relacl) where relnamespace = 'postrider'::regnamespace and grantee = 0";

/// The objects that contradict a sentence of the section.
const EXCEPTIONS: &str = "
select 'search_path of ' || proname from pg_proc
where pronamespace = 'postrider'::regnamespace and prosecdef
    and (proconfig @> array['search_path=pg_catalog, pg_temp']) is not true
union all
select 'EXECUTE on ' || proname from pg_proc
where pronamespace = 'postrider'::regnamespace and not prosecdef
    and has_function_privilege('public', oid, 'execute') = starts_with(proname, 'inbox_')
union all
select privilege_type || ' on ' || relname from pg_class, aclexplode(relacl)
where relnamespace = 'postrider'::regnamespace
    and (grantee = 0 and privilege_type <> 'SELECT' or grantee = 'postrider_consumer'::regrole)
union all
select 'the schema' where has_schema_privilege('public', 'postrider', 'usage, create')";

/// The text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Result<&'a str> {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    Ok(found.with_context(|| format!("find {start:?} in the manual"))?.0)
}

/// Combines the first cell of each row of a table with each item of its second cell.
fn pairs(section: &str, first_heading: &str) -> Result<BTreeSet<String>> {
    let table = between(section, &format!("| {first_heading} |"), "\n\n")?.replace('`', "");
    let mut pairs = BTreeSet::new();
    for row in table.lines().skip(2) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        pairs.extend(cells[2].split(", ").map(|item| format!("{}: {item}", cells[1])));
    }
    Ok(pairs)
}

async fn expect_catalog(env: &TestEnv, section: &str) -> Result<()> {
    let public = between(section, "**`PUBLIC`**", ".")?.split('`').skip(1).step_by(2);
    for (query, documented) in [
        (DEFINERS, pairs(section, "Who may call")?),
        (ROLES, pairs(section, "Role")?),
        (PUBLIC_RELATIONS, public.map(str::to_owned).collect()),
        (EXCEPTIONS, BTreeSet::new()),
    ] {
        let actual: BTreeSet<String> =
            env.sql.query(query, &[]).await?.iter().map(|row| row.get(0)).collect();
        assert_eq!(&actual ^ &documented, BTreeSet::new(), "docs/security.md differs from: {query}");
    }
    Ok(())
}

#[tokio::test]
async fn an_owner_who_is_not_a_superuser_installs_and_restores_what_the_manual_lists() -> Result<()> {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/security.md"))?;
    let section = between(&manual, "\n## Security review\n", "\n## ")?;
    // The server is private, because roles belong to the whole server.
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::uninitialized_on(&server, "review").await?;
    env.execute(&between(section, "```sql", "```")?.replace("shop", env.name())).await?;
    for login in ["postrider_owner", "postrider_relay"] {
        env.execute(&format!("alter role {login} password 'relay-secret'")).await?;
    }
    let owner =
        env.admin.clone().set("postgres.url", env.scope.postgres_url("postrider_owner", "relay-secret"));

    let partitioned = owner.expect(&["sql", "outbox_partitioned"]).await?;
    env.execute(&format!("set role postrider_owner; {partitioned} reset role")).await?;
    for command in ["init --roles", "init --inbox", "init --roles --source polling"] {
        expect(&owner, command, 0).await?;
    }
    env.expect_delivery().await?;
    expect_catalog(&env, section).await?;

    env.execute(
        "alter function postrider.inbox_key security definer;
         alter function postrider.decide security invoker;
         grant execute on function postrider.inbox_hash to public",
    )
    .await?;
    for command in ["init", "init --inbox"] {
        expect(&owner, command, 0).await?;
    }
    expect_catalog(&env, section).await
}
