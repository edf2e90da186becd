//! DDL in, gap causes out. The result depends on how each PostgreSQL version writes its catalogs.

use anyhow::{Context as _, Result};

use super::installed;
use crate::support::TestEnv;

/// The lowest server version, the initial state, the transactions between two checks, and the resulting gaps.
type Case = (u32, &'static str, &'static str, &'static str);

const PLAIN: &str = "TABLE; create publication p for table o";
const ALL: &str = "TABLE; create publication p for all tables";
const SCHEMA: &str = "TABLE; create publication p for tables in schema public";
const NO_TOAST: &str = "create table o (id serial primary key); create publication p for all tables";
const PARTS: &str = "PARTITIONED; create publication p for table o with (publish_via_partition_root)";
const ALL_PARTS: &str = "PARTITIONED; create publication p for all tables with (publish_via_partition_root)";

const ABBREVIATIONS: [(&str, &str); 10] = [
    (
        "PARTITIONED",
        "TABLE partition by list (kind); create table first partition of o for values in ('old')",
    ),
    (
        "TABLE",
        "create table o (id uuid default gen_random_uuid(), kind text default 'old', primary key (id, kind))",
    ),
    ("INSERT", "insert into o default values"),
    ("CREATE", "create table n (like o including all)"),
    ("LOAD", "insert into n (kind) values ('new')"),
    ("ATTACH", "alter table o attach partition n for values in ('new')"),
    ("SWAP", "alter table o rename to old; alter table n rename to o"),
    ("PUB", "alter publication p"),
    ("UNLOG", "alter table first set unlogged | insert into o default values | alter table first set logged"),
    // A session reports its statistics at most once per second by itself.
    ("FLUSH", "select pg_stat_force_next_flush()"),
];

const HARMLESS: &[Case] = &[
    (
        14,
        PLAIN,
        "INSERT | truncate o | INSERT | vacuum full o | cluster o using o_pkey | vacuum freeze o",
        "",
    ),
    (
        14,
        PLAIN,
        "INSERT | alter table o add column b float default random() | grant select on o to public",
        "",
    ),
    (
        14,
        PLAIN,
        "INSERT | alter table o rename to renamed | create schema s; alter table renamed set schema s",
        "",
    ),
    (14, PLAIN, "CREATE | LOAD | PUB add table n | PUB drop table n", ""),
    (14, PLAIN, "begin; PUB drop table o; rollback | INSERT", ""),
    (14, PLAIN, "CREATE | PUB add table n | SWAP | INSERT", ""),
    (14, ALL, "INSERT | vacuum full o | alter table o alter kind type varchar(9)", ""),
    (14, PARTS, "INSERT | vacuum full first | reindex table concurrently first", ""),
    (14, PARTS, "create table n partition of o default; LOAD", ""),
    (14, PARTS, "CREATE; ATTACH; LOAD", ""),
    (14, PARTS, "CREATE | ATTACH | LOAD", ""),
    (14, PARTS, "INSERT | alter table o detach partition first", ""),
    (14, PARTS, "INSERT | drop table first", ""),
    (19, PARTS, "INSERT | repack first", ""),
    (19, PARTS, "INSERT | repack (concurrently) first", ""),
    (
        19,
        PARTS,
        "create index on o (kind) | INSERT | repack (concurrently) first | grant select on first to public",
        "",
    ),
    (19, PARTS, "INSERT | repack (concurrently) first | repack (concurrently, analyze) first", ""),
    (19, ALL, "INSERT | repack (concurrently) o", ""),
    (19, NO_TOAST, "INSERT | repack (concurrently) o", ""),
    (19, ALL, "CREATE | PUB set all tables except (table n) | INSERT | FLUSH", ""),
];

const HARMFUL: &[Case] = &[
    (14, PLAIN, "PUB drop table o", "o publication_changed"),
    (14, PLAIN, "PUB drop table o | INSERT | PUB add table o", "o publication_changed"),
    (14, PLAIN, "PUB set (publish = 'update')", "o publication_changed"),
    (14, PLAIN, "PUB set (publish = '') | PUB set (publish = 'insert')", "o publication_changed"),
    (14, PLAIN, "drop publication p", "o publication_changed"),
    (14, PLAIN, "drop publication p | create publication p for table o", "o publication_changed"),
    (14, PLAIN, "CREATE | SWAP | INSERT | PUB add table o", "o table_replaced"),
    (14, ALL, "CREATE | LOAD | SWAP", "o table_replaced"),
    (14, ALL, "alter table o set unlogged", "o not_logged"),
    (14, ALL, "alter table o set unlogged | INSERT | alter table o set logged", "o not_logged"),
    (14, NO_TOAST, "alter table o set unlogged | INSERT | alter table o set logged", "o not_logged"),
    (14, PARTS, "UNLOG", "first not_logged"),
    (14, PARTS, "UNLOG | vacuum full first", "first not_logged"),
    (14, PARTS, "UNLOG | reindex table concurrently first", "first not_logged"),
    (14, PARTS, "UNLOG | alter table o detach partition first", "first not_logged"),
    (
        14,
        PARTS,
        "alter table first set unlogged | reindex table first; alter table first set logged",
        "first not_logged",
    ),
    (
        14,
        PARTS,
        "PUB set (publish_via_partition_root = false)",
        "first publication_changed, o publication_changed",
    ),
    (14, PARTS, "CREATE | LOAD | ATTACH", "n partition_attached"),
    (14, PARTS, "CREATE; LOAD; ATTACH", "n partition_attached"),
    (14, PARTS, "begin; CREATE; savepoint s; LOAD; release s; ATTACH; commit", "n partition_attached"),
    (15, PARTS, "CREATE | LOAD | ATTACH | update n set kind = kind | FLUSH", "n partition_attached"),
    (15, PLAIN, "PUB set table o where (false)", "o publication_changed"),
    (15, PLAIN, "PUB set table o (id, kind) | PUB set table o", "o publication_changed"),
    (
        15,
        SCHEMA,
        "create schema s; alter table o set schema s | alter table s.o set schema public",
        "o publication_changed",
    ),
    (19, ALL, "PUB set all tables except (table o)", "o publication_changed"),
    (
        19,
        ALL,
        "PUB set all tables except (table o) | INSERT | PUB set all tables | FLUSH",
        "o publication_changed",
    ),
    (19, ALL, "PUB set all sequences | INSERT | PUB set all tables", "o publication_changed"),
    (
        19,
        ALL_PARTS,
        "PUB set all tables except (table o)",
        "first publication_changed, o publication_changed",
    ),
    (19, PARTS, "repack (concurrently) first | UNLOG", "first not_logged"),
    (19, PARTS, "UNLOG | repack first", "first not_logged"),
];

/// Runs the transactions of `script`, which are separated by `|`.
async fn run(env: &TestEnv, script: &str) -> Result<()> {
    let script =
        ABBREVIATIONS.iter().fold(script.to_owned(), |script, (short, sql)| script.replace(short, sql));
    for transaction in script.split('|') {
        env.execute(transaction).await?;
    }
    Ok(())
}

/// Checks the coverage of `public.o`, and lists the gaps.
async fn gaps(env: &TestEnv, mode: &str) -> Result<String> {
    let query = "select coalesce(string_agg(distinct substr(name, 8) || ' ' || cause, ', '), '')
        from jsonb_to_recordset(postrider.check_coverage('s', '{public.o}', $1) -> 'gaps') g (name text, cause text)";
    Ok(env.sql.query_one(query, &[&mode]).await?.get(0))
}

async fn check_cases(name: &str, cases: &[Case]) -> Result<()> {
    let env = installed(name).await?;
    let mut wrong = Vec::new();
    for (version, setup, script, expected) in cases {
        if env.owner.version() < *version {
            continue;
        }
        env.execute(
            "drop publication if exists p; drop schema if exists public, s cascade; create schema public;
             delete from postrider.relay;
             insert into postrider.relay (slot, publication, publication_oid, system_identifier, timeline, slot_lsn)
             select 's', 'p', 0, system_identifier, 1, '0/0' from pg_control_system()",
        )
        .await?;
        run(&env, setup).await?;
        if env.owner.version() >= 19 {
            run(&env, "FLUSH").await?;
        }
        assert_eq!(gaps(&env, "record").await?, "", "{setup}");
        run(&env, script).await.context(*script)?;
        // The last check reads what the second one has stored.
        let found = [gaps(&env, "read").await?, gaps(&env, "record").await?, gaps(&env, "read").await?];
        if found != [*expected; 3] {
            wrong.push(format!("{setup} / {script}: expected {expected:?}, found {found:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn harmless_changes_are_no_gap() -> Result<()> {
    check_cases("coverage_harmless", HARMLESS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_harmful_change_has_its_cause() -> Result<()> {
    check_cases("coverage_harmful", HARMFUL).await
}
