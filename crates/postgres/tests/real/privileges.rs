//! The fix printed for a missing privilege (SQLSTATE 42501) is sufficient.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use postrider_operator::{InboxFilter, diagnose, inbox_discard, inbox_records, inbox_retry, inbox_rows};
use postrider_postgres::{
    Admin, Error, FatalProblem, Prunable, Reason, RelayTarget, Server, TableName, preflight, prune, setup,
};
use testenv::Postgres;

use crate::support::{INIT, TestEnv, expect_fatal, options, shared, socket_url};

/// Creates a role that can only log in.
async fn unprivileged_role(env: &TestEnv, server: &Postgres, role: &str) -> Result<Server> {
    env.execute(&format!("create role {role} login")).await?;
    Ok(Server::parse(&socket_url(server, role, env.target.slot()))?)
}

/// An operator command on the inbox.
#[derive(Clone, Copy, Debug)]
enum InboxCommand {
    List,
    ListId,
    Show,
    Retry,
    Discard,
    Prune,
    PruneFailed,
}

/// Older than a month.
fn old(failed: bool) -> Prunable {
    Prunable { older_than: Duration::from_hours(30 * 24), consumer: None, failed }
}

impl InboxCommand {
    /// Makes the same calls as the command.
    async fn run(self, admin: &Admin) -> Result<(), Error> {
        assert!(preflight::has_inbox(admin).await?, "the inbox exists");
        let any = InboxFilter::default();
        match self {
            InboxCommand::List => assert_eq!(inbox_rows(admin, &any, 10).await?.len(), 1),
            InboxCommand::ListId => {
                let of_id = InboxFilter { message_id: Some("E-1".to_owned()), ..any };
                assert_eq!(inbox_rows(admin, &of_id, 10).await?.len(), 1);
            }
            InboxCommand::Show => {
                assert_eq!(inbox_records(admin, "worker", "E-1", None).await?.len(), 1);
            }
            InboxCommand::Retry => assert!(!inbox_retry(admin, "worker", "", "E-2").await?),
            InboxCommand::Discard => assert!(!inbox_discard(admin, "worker", "", "E-2").await?),
            InboxCommand::Prune => assert_eq!(prune::prune_inbox(admin, &old(false), &mut |_| {}).await?, 0),
            InboxCommand::PruneFailed => {
                assert_eq!(prune::prune_inbox(admin, &old(true), &mut |_| {}).await?, 0);
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_commands_suggest_only_the_grants_they_need() -> Result<()> {
    let env = TestEnv::empty("inbox_rights").await?;
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    env.execute("select postrider.inbox_record_failure('worker', 'E-1', 'no paper')").await?;
    let usage = "grant usage on schema postrider to ";
    let select = "grant select on postrider.inbox to ";
    let update = "grant update on postrider.inbox to ";
    let delete = "grant update, delete on postrider.inbox to ";
    for (command, role, grants) in [
        (InboxCommand::List, "inbox_lister", &[usage, select][..]),
        (InboxCommand::ListId, "inbox_seeker", &[usage, select]),
        (InboxCommand::Show, "inbox_shower", &[usage, select]),
        (InboxCommand::Retry, "inbox_retrier", &[usage, select, update]),
        (InboxCommand::Discard, "inbox_discarder", &[usage, select, delete]),
        (InboxCommand::Prune, "inbox_pruner", &["grant CONSUMER_ROLE to "]),
        (InboxCommand::PruneFailed, "inbox_weeder", &[usage, select, delete]),
    ] {
        let admin = Admin::connect(&unprivileged_role(&env, shared().await?, role).await?).await?;
        let problem = expect_fatal(command.run(&admin).await)?;
        assert_eq!(problem.reason, Reason::Rights, "{command:?}: {problem}");
        assert_eq!(problem.cure, grants.iter().map(|grant| env.roles.fill(grant) + role).collect::<Vec<_>>());
        env.apply(&problem).await?;
        command.run(&admin).await?;
    }
    // A consumer can call the functions but cannot read the table.
    let server = unprivileged_role(&env, shared().await?, "inbox_worker").await?;
    env.execute("grant CONSUMER_ROLE to inbox_worker").await?;
    let admin = Admin::connect(&server).await?;
    InboxCommand::Prune.run(&admin).await?;
    env.apply(&expect_fatal(InboxCommand::List.run(&admin).await)?).await?;
    InboxCommand::List.run(&admin).await?;
    env.apply(&expect_fatal(InboxCommand::Retry.run(&admin).await)?).await?;
    InboxCommand::Retry.run(&admin).await?;
    Ok(())
}

/// Installs the inbox as `role`, applying each printed fix. Returns the problems encountered.
async fn make_inbox(env: &TestEnv, server: &Postgres, role: &str) -> Result<Vec<FatalProblem>> {
    let mut problems = Vec::new();
    let mut who = role.to_owned();
    for _ in 0..4 {
        let admin = Admin::connect(&Server::parse(&socket_url(server, &who, env.target.slot()))?).await?;
        let mut reported = 0;
        let Err(error) = setup::init_inbox(&admin, &mut |_| reported += 1).await else {
            ensure!(reported > 10, "only {reported} objects were reported");
            return Ok(problems);
        };
        ensure!(reported == 0, "{reported} objects were reported although the installation failed");
        let left = "select count(*) from pg_class where relnamespace = to_regnamespace('postrider')";
        ensure!(env.sql.query_one(left, &[]).await?.get::<_, i64>(0) == 0, "some is left: {error}");
        let problem = expect_fatal(Err::<(), _>(error))?;
        assert_eq!(problem.reason, Reason::Rights, "{problem}");
        if problem.cure == ["postrider init --inbox"] {
            // The explanation names the role to use.
            let Some((_, owner)) = problem.why.rsplit_once("run it as ") else { bail!("by whom? {problem}") };
            ensure!(owner != who, "the same again: {problem}");
            who = owner.to_owned();
        } else {
            env.apply(&problem).await?;
        }
        problems.push(problem);
    }
    bail!("no cure helps: {problems:?}")
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_installation_is_atomic_and_names_missing_privileges() -> Result<()> {
    let server = Postgres::start(options()).await?;
    let fixes = |problems: &[FatalProblem]| {
        problems.iter().flat_map(|problem| problem.cure.clone()).collect::<Vec<_>>()
    };

    // Owning the database is not enough to create a role.
    let env = TestEnv::empty_on(&server, "of_owner").await?;
    env.execute("create role dbo login; alter database of_owner owner to dbo").await?;
    let problems = make_inbox(&env, &server, "dbo").await?;
    assert_eq!(fixes(&problems), ["create role postrider_consumer nologin"]);
    assert!(problems[0].why.contains("CREATEROLE"), "{}", problems[0]);
    let claim = "set role CONSUMER_ROLE; select postrider.inbox_claim('worker', 'E-42')";
    env.execute(claim).await?;

    let env = TestEnv::empty_on(&server, "of_nobody").await?;
    env.execute("create role guest login createrole").await?;
    let problems = make_inbox(&env, &server, "guest").await?;
    assert_eq!(fixes(&problems), ["grant create on database of_nobody to guest"]);
    env.execute(claim).await?;

    // Another role owns the schema, first without and then with USAGE for the installer.
    for (database, grant) in [("of_shop", "select"), ("of_store", "grant usage on schema postrider to guest")]
    {
        let env = TestEnv::empty_on(&server, database).await?;
        env.execute(&format!(
            "create role {database} login createrole; create schema postrider authorization {database}"
        ))
        .await?;
        env.execute(grant).await?;
        env.execute(&format!("grant create on database {database} to guest")).await?;
        let problems = make_inbox(&env, &server, "guest").await?;
        assert_eq!(fixes(&problems), ["postrider init --inbox"]);
        assert!(problems[0].why.contains("the schema postrider"), "{}", problems[0]);
        env.execute(claim).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbox_with_several_owners_needs_a_superuser() -> Result<()> {
    let env = TestEnv::empty("of_several").await?;
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    env.execute("create role of_one login; alter schema postrider owner to of_one").await?;
    env.execute("drop index postrider.inbox_open").await?;
    let one = Server::parse(&socket_url(shared().await?, "of_one", "of_several"))?;
    let problem = expect_fatal(setup::init_inbox(&Admin::connect(&one).await?, &mut |_| {}).await)?;
    assert_eq!(problem.cure, ["postrider init --inbox"]);
    assert!(problem.why.contains("of_one and postgres: run it as a superuser"), "{problem}");
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_names_the_privilege_or_owner_for_each_step() -> Result<()> {
    let server = Postgres::start(options()).await?;
    let mut env = TestEnv::empty_on(&server, "of_relay").await?;
    let table: TableName = "shop.events".parse()?;
    env.target = RelayTarget::new("of_relay", "postrider", vec![table])?;
    env.execute(
        "create role of_events; create schema shop; grant usage on schema shop to public; create table shop.events (like pg_class);
         alter table shop.events owner to of_events",
    )
    .await?;
    let admin = Admin::connect(&unprivileged_role(&env, &server, "of_maker").await?).await?;
    let init =
        async || expect_fatal(setup::init_with_backfill(&admin, &env.target, INIT, None, &mut |_| {}).await);
    // Creating the schema needs CREATE on the database.
    let problem = init().await?;
    assert_eq!(problem.cure, ["grant create on database of_relay to of_maker"]);
    env.apply(&problem).await?;
    // Creating the publication needs ownership of its tables.
    let problem = init().await?;
    assert_eq!(problem.cure, ["postrider init"]);
    assert!(problem.why.contains("of_events and of_maker: run it as a superuser"), "{problem}");
    env.execute(
        "alter table shop.events owner to of_maker; revoke create on database of_relay from of_maker",
    )
    .await?;
    let problem = init().await?;
    assert_eq!(problem.cure, ["grant create on database of_relay to of_maker"]);
    env.apply(&problem).await?;
    let problem = init().await?;
    assert_eq!(problem.cure, ["alter role of_maker replication"]);
    env.apply(&problem).await?;
    setup::init_with_backfill(&admin, &env.target, INIT, None, &mut |_| {}).await?;

    // The owner is named even to a role without USAGE on the schema.
    env.execute("drop table postrider.quarantine; create role of_other login").await?;
    let other = Server::parse(&socket_url(&server, "of_other", "of_relay"))?;
    let problem = expect_fatal(
        setup::init_with_backfill(&Admin::connect(&other).await?, &env.target, INIT, None, &mut |_| {}).await,
    )?;
    assert_eq!(problem.cure, ["postrider init"]);
    assert!(problem.why.ends_with("run it as of_maker"), "{problem}");
    setup::init_with_backfill(&admin, &env.target, INIT, None, &mut |_| {}).await?;
    Ok(())
}

/// Neither the relay nor `doctor` needs privileges on the outbox or its schema.
#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_examines_a_table_in_a_schema_that_its_role_may_not_use() -> Result<()> {
    let server = Postgres::start(options()).await?;
    let mut env = TestEnv::empty_on(&server, "doctor_outside").await?;
    env.target = RelayTarget::new("doctor_outside", "postrider", vec!["shop.events".parse()?])?;
    env.execute("create schema shop; create table shop.events (aggregate_id text, gone int)").await?;
    env.execute("alter table shop.events drop column gone").await?;
    env.init().await?;
    let findings = diagnose(&env.admin().await?, &env.target, &["aggregate_id", "gone"], true).await?;
    let missing: Vec<_> = findings.iter().filter(|finding| finding.what.contains("has no column")).collect();
    ensure!(missing.len() == 1 && missing[0].what.contains("gone"), "{findings:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_connect_privilege_is_named() -> Result<()> {
    let env = TestEnv::empty("closed").await?;
    env.execute("revoke connect on database closed from public").await?;
    let server = unprivileged_role(&env, shared().await?, "outside").await?;
    let problem = expect_fatal(Admin::connect(&server).await)?;
    assert_eq!(problem.reason, Reason::Rights, "{problem}");
    assert_eq!(problem.cure, ["grant connect on database closed to outside"]);
    env.apply(&problem).await?;
    Admin::connect(&server).await?;
    Ok(())
}
