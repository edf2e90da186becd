//! Each case must open the same session as `psql`, fail as it does, or be refused by name.

use anyhow::{Context as _, Result, ensure};
use postrider_credentials::libpq::parameter_names;

use super::fixture::{Fixture, LISTS, UNSUPPORTED};
use crate::support::TestEnv;

/// A parameter, the values to try, and other parameters that give it an effect.
const SUPPORTED: &[(&str, &str, &str)] = &[
    ("host", "127.0.0.1 $SOCKET", ""),
    ("hostaddr", "127.0.0.1", "host=$SOCKET password=relay-secret"),
    ("port", "$PLAIN x", ""),
    ("dbname", "template1 missing", "password=relay-secret"),
    ("user", "odd missing", ""),
    ("password", "relay-secret wr0ng-secret", "passfile=wrong.pgpass"),
    ("passfile", "wrong.pgpass open.pgpass missing", ""),
    ("service", "shop system broken missing", "password=relay-secret"),
    ("options", "-cwork_mem=8MB -cnonsense=1", ""),
    ("application_name", "billing", "fallback_application_name=other"),
    ("fallback_application_name", "other", "application_name=billing"),
    ("connect_timeout", "30 0 x", ""),
    ("target_session_attrs", "any primary read-write standby read-only", ""),
    ("target_session_attrs", "read-write", "options=-cdefault_transaction_read_only=on"),
    ("channel_binding", "disable prefer require x", ""),
    ("channel_binding", "require", "port=$PLAIN"),
    ("sslmode", "disable allow prefer require verify-ca verify-full x", ""),
    ("sslmode", "prefer require verify-full", "port=$PLAIN sslrootcert=root.crt"),
    ("requiressl", "0 1", "port=$PLAIN"),
    ("sslnegotiation", "postgres direct", "sslmode=require"),
    ("sslnegotiation", "direct", ""),
    ("sslrootcert", "root.crt other.crt", "sslmode=require"),
    ("sslrootcert", "root.crt", "sslmode=prefer"),
    ("sslrootcert", "system", ""),
    ("sslcrl", "empty.crl revoked.crl", "sslmode=verify-ca sslrootcert=root.crt"),
    ("sslcert", "app.crt", "dbname=by_certificate sslkey=app.key sslmode=require"),
    ("sslkey", "app.key v1.key", "dbname=by_certificate sslcert=app.crt sslmode=require"),
    ("sslcertmode", "allow disable", "dbname=by_certificate sslcert=app.crt sslkey=app.key"),
    ("sslsni", "0 1", ""),
    ("ssl_min_protocol_version", "TLSv1 TLSv1.3", "ssl_max_protocol_version=TLSv1.2"),
    ("ssl_max_protocol_version", "TLSv1.1 TLSv1.2 tlsv1.3", ""),
    ("keepalives", "0 x", ""),
    ("keepalives_idle", "5", ""),
    ("keepalives_interval", "5", ""),
    ("keepalives_count", "5", ""),
    ("tcp_user_timeout", "30000", ""),
    ("load_balance_hosts", "random x", ""),
    ("client_encoding", "utf8 LATIN1 auto", ""),
    ("replication", "false", ""),
    ("min_protocol_version", "3.0", ""),
    ("max_protocol_version", "latest x", ""),
    ("gssencmode", "disable prefer", ""),
    ("krbsrvname", "postgres", ""),
    ("gsslib", "gssapi", ""),
    ("gssdelegation", "1", ""),
    ("sslcompression", "1", ""),
    ("sslpassword", "unused", ""),
];

const REFUSED: &[(&str, &str)] = &[
    ("require_auth", "scram-sha-256"),
    ("requirepeer", "postgres"),
    ("sslcrldir", "."),
    ("sslkeylogfile", "keys"),
    ("sslcertmode", "require"),
    ("gssencmode", "require"),
    ("min_protocol_version", "3.2"),
    ("target_session_attrs", "prefer-standby"),
    ("scram_client_key", "x"),
    ("scram_server_key", "x"),
    ("oauth_issuer", "x"),
    ("oauth_client_id", "x"),
    ("oauth_client_secret", "x"),
    ("oauth_scope", "x"),
];

/// Requires the same result from both clients, and returns whether they connected.
async fn compare(fixture: &Fixture, url: &str, variables: &str) -> Result<bool> {
    let (psql, postrider) = (fixture.psql(url, variables).await?, fixture.postrider(url, variables).await?);
    ensure!(psql.session == postrider.session, "{variables} {url}\npsql: {psql:?}\npostrider: {postrider:?}");
    Ok(psql.session.is_some())
}

/// The connection strings and variables that set a parameter directly, by variable, and by service file.
fn sources(fixture: &Fixture, name: &str, value: &str, others: &str) -> Result<Vec<(String, String)>> {
    let mut sources = vec![(format!("{others} {name}={value}"), String::new())];
    let others = if others.is_empty() { "postgres://" } else { others };
    let variable = parameter_names().find(|(known, _)| *known == name).and_then(|(_, variable)| variable);
    sources.extend(variable.map(|variable| (others.to_owned(), format!("{variable}={value}"))));
    // libpq does not know this obsolete parameter in service files.
    if name != "requiressl" {
        fixture.home.write("case.conf", &fixture.expand(&format!("[case]\n{name}={value}\n")))?;
        sources.push((others.to_owned(), "PGSERVICEFILE=case.conf PGSERVICE=case".to_owned()));
    }
    Ok(sources)
}

#[tokio::test]
async fn every_parameter_acts_as_in_psql_or_is_refused_by_name() -> Result<()> {
    let fixture = Fixture::start().await?;
    for (name, _) in parameter_names() {
        ensure!(
            SUPPORTED.iter().any(|case| case.0 == name) || REFUSED.iter().any(|case| case.0 == name),
            "{name} has no case"
        );
    }
    let mut connected = Vec::new();
    for (name, values, others) in SUPPORTED {
        for value in values.split(' ') {
            for (url, variables) in sources(&fixture, name, value, others)? {
                connected.push(compare(&fixture, &url, &variables).await?);
            }
        }
    }
    let successes = connected.iter().filter(|connected| **connected).count();
    println!("{} cases, of which {successes} connect", connected.len());
    ensure!(successes > connected.len() / 2);
    for (name, value) in REFUSED {
        for (url, variables) in sources(&fixture, name, value, "")? {
            let attempt = fixture.postrider(&url, &variables).await?;
            ensure!(
                attempt.session.is_none() && attempt.stderr.contains(name),
                "{url} {variables}: {attempt:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test]
async fn precedence_default_files_and_url_forms_match_psql() -> Result<()> {
    let fixture = Fixture::start().await?;
    for (url, variables, connects) in [
        ("sslmode=disable", "PGSSLMODE=verify-full", true),
        ("sslmode=disable sslmode=require", "", true),
        ("service=system", "PGSSLMODE=require", true),
        ("service=system sslmode=require", "", true),
        ("password=''", "PGPASSWORD=wr0ng-secret", true),
        ("postgres://", "PGPASSWORD=wr0ng-secret", false),
        ("postgres://", "PGREQUIRESSL=1 PGSSLMODE=disable PGTZ=UTC PGDATESTYLE=SQL PGGEQO=off", true),
        ("host=db.test hostaddr=127.0.0.1", "", false),
        ("dbname=by_certificate sslmode=verify-ca", "HOME=trusting", true),
        ("postgres://odd:a?Secret=1:%5C@127.0.0.1:$PORT/postgres", "PGPASSFILE=missing", true),
        ("postgres://127.0.0.1:$PORT,127.0.0.1:$PLAIN/postgres?ssl=true", "", true),
    ] {
        assert_eq!(compare(&fixture, url, variables).await?, connects, "{variables} {url}");
    }
    for (url, equivalent) in [
        (
            "jdbc:postgresql://127.0.0.1:$PORT/postgres?user=odd&ApplicationName=a+b&currentSchema=s",
            "user=odd application_name='a b'",
        ),
        (
            "jdbc:postgresql://127.0.0.1:$PORT/postgres?ssl=true&sslrootcert=root.crt",
            "sslmode=verify-full sslrootcert=root.crt",
        ),
        ("postgresql+asyncpg://odd@127.0.0.1:$PORT/postgres?ssl=disable", "user=odd sslmode=disable"),
        ("postgresql://odd@127.0.0.1:$PORT/postgres?schema=public&connection_limit=5", "user=odd"),
    ] {
        assert_eq!(
            fixture.postrider(url, "").await?.session,
            fixture.psql(equivalent, "").await?.session,
            "{url}"
        );
    }
    // Unlike psql, Postrider does not follow a failed handshake with an unencrypted attempt.
    let untrusted = fixture.postrider("sslmode=prefer sslrootcert=other.crt", "").await?;
    ensure!(untrusted.session.is_none() && untrusted.stderr.contains("sslmode=disable"), "{untrusted:?}");
    Ok(())
}

#[tokio::test]
async fn certificates_are_accepted_and_rejected_as_in_psql() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    for (certificate, root) in [("v3", "root"), ("self", "self"), ("expired", "root"), ("v1", "root")] {
        fixture.use_certificate(certificate).await?;
        let valid = certificate != "expired";
        for (url, connects) in [
            ("sslmode=prefer", true),
            ("sslmode=require channel_binding=require", true),
            ("sslmode=require ssl_max_protocol_version=TLSv1.2", true),
            ("sslmode=require sslrootcert=other.crt", false),
            (&format!("sslmode=verify-ca sslrootcert={root}.crt"), valid),
            (&format!("sslmode=verify-full sslrootcert={root}.crt host=db.test"), valid),
            (&format!("sslmode=verify-full sslrootcert={root}.crt host=other.test"), false),
        ] {
            assert_eq!(
                compare(&fixture, url, "PGHOSTADDR=127.0.0.1 PGPASSWORD=relay-secret").await?,
                connects,
                "{certificate}: {url}"
            );
        }
    }

    // The replication connection also uses the variables, the password file and the version 1 certificate.
    let mut env = TestEnv::on_server(&fixture.tls, "libpq").await?;
    std::fs::write(fixture.home.folder().join(".pgpass"), "db.test:*:*:postrider_relay:relay-secret")?;
    let url = format!("{}?host=db.test&hostaddr=127.0.0.1", env.relay_url().replace(":relay-secret", ""));
    env.program = env
        .program
        .clone()
        .set("postgres.url", url)
        .env("HOME", fixture.home.folder())
        .env("PGSSLMODE", "verify-full")
        .env("PGSSLROOTCERT", fixture.home.folder().join("root.crt"));
    env.expect_delivery().await
}

#[tokio::test]
async fn certificate_chains_are_accepted_and_rejected_as_in_psql() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.create_chains().await?;
    // What the server presents, and the contents of `sslrootcert` that must be accepted and refused.
    for (presented, accepted, refused) in [
        (
            "leaf+sub",
            "ca ca+sub ca-key-usage ca-expired+ca ca+sub-expired+sub",
            "sub leaf ca+sub-expired ca-expired ca-expired+sub ca-not-ca ca-unmarked ca-no-signing ca-for-clients \
             ca-critical ca-length-0 ca-other-names",
        ),
        (
            "leaf",
            "ca+sub sub+ca ca+sub-length-0",
            "ca sub other+sub ca+sub-expired ca+sub-not-ca ca+sub-unmarked ca+sub-key-usage ca+sub-no-signing \
             ca+sub-for-clients ca+sub-critical ca+sub-other-names ca-length-0+sub ca-other-names+sub",
        ),
        ("leaf+sub+ca", "ca", "other sub ca-expired"),
        ("leaf+sub-expired", "ca+sub", "ca"),
        ("leaf+sub-no-signing", "ca+sub", "ca"),
        ("leaf-no-signing+sub", "", "ca"),
        ("leaf-ca+sub", "", "leaf-ca"),
        ("leaf-named-ca", "", "ca"),
        ("leaf-self", "leaf-self", "leaf-twin ca"),
        ("leaf-self-for-clients", "", "leaf-self-for-clients"),
        ("leaf-v1+sub", "ca ca+sub", "sub ca+sub-expired ca+sub-not-ca ca-expired+sub"),
    ] {
        fixture.use_chain(presented).await?;
        for (bundles, connects) in [(accepted, true), (refused, false)] {
            for trusted in bundles.split_whitespace() {
                fixture.home.write("bundle.crt", &fixture.bundle(trusted)?)?;
                let url = "sslmode=verify-full sslrootcert=bundle.crt host=db.test";
                let case = format!("the server presents {presented}, and {trusted} is trusted");
                let connected = compare(&fixture, url, "PGHOSTADDR=127.0.0.1 PGPASSWORD=relay-secret").await;
                assert_eq!(connected.context(case.clone())?, connects, "{case}");
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn revocation_lists_decide_as_in_psql() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.create_chains().await?;
    fixture.run_script(LISTS).await?;
    fixture.use_chain("leaf+sub").await?;
    let url = "sslmode=verify-ca sslrootcert=ca.crt sslcrl=bundle.crl";
    let (leaf_revoked, no_list) = ("\"CN=leaf\" is revoked", "\"CN=sub\" has no revocation list");
    for (names, refusal) in [
        ("ca sub", None),
        ("ca sub sub-revoked", Some(leaf_revoked)),
        ("ca ca-revoked sub", Some("\"CN=sub\" is revoked")),
        ("ca sub-revoked sub-newest", None),
        ("ca sub-expired sub", None),
        ("ca sub-revoked-future sub", None),
        ("ca sub-expired sub-future sub-revoked", Some(leaf_revoked)),
        ("ca sub-expired", Some(no_list)),
        ("ca sub-future", Some(no_list)),
        ("ca", Some(no_list)),
        ("sub", Some("\"CN=ca\" has no revocation list")),
        ("ca sub forged", Some("whose signature is wrong")),
        ("ca sub other-key", None),
        ("ca sub-revoked other-key", Some(leaf_revoked)),
    ] {
        let mut lists =
            names.split(' ').map(|name| fixture.read(&format!("{name}.crl"))).collect::<Result<Vec<_>>>()?;
        for _ in ["in this order", "reversed"] {
            fixture.home.write("bundle.crl", &lists.concat())?;
            let (psql, postrider) = (fixture.psql(url, "").await?, fixture.postrider(url, "").await?);
            let is_explained = refusal.is_none_or(|text| postrider.stderr.contains(text));
            ensure!(psql.session.is_none() == refusal.is_some(), "{names}: {psql:?}");
            ensure!(postrider.session == psql.session && is_explained, "{names}: {postrider:?}");
            lists.reverse();
        }
    }
    // OpenSSL 3.0 also refuses a root that has revoked itself, but OpenSSL 3.6 does not.
    fixture
        .home
        .write("bundle.crl", &(fixture.read("ca-revoked-itself.crl")? + &fixture.read("sub.crl")?))?;
    let revoked_root = fixture.postrider(url, "").await?;
    ensure!(revoked_root.stderr.contains("\"CN=ca\" is revoked"), "{revoked_root:?}");
    let old_format = fixture.postrider("sslmode=verify-ca sslrootcert=ca.crt sslcrl=sub-v1.crl", "").await?;
    ensure!(
        ["sslcrl", "has version 1"].iter().all(|text| old_format.stderr.contains(text)),
        "{old_format:?}"
    );
    Ok(())
}

#[tokio::test]
async fn what_only_psql_supports_is_named() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.create_chains().await?;
    fixture.run_script(UNSUPPORTED).await?;
    let critical_policy = "unsupported critical extension, certificatePolicies";
    for (presented, root, refusal) in [
        ("server-p521", "ca", Some("an unsupported key such as P-521")),
        (
            "leaf-by-p521",
            "p521",
            Some("unsupported signature, ecdsa-with-SHA256 (the issuer's key is secp521r1)"),
        ),
        ("leaf-by-ed448", "ed448", Some("unsupported signature, ed448")),
        ("leaf-sha512+sub", "ca", Some("unsupported signature, ecdsa-with-SHA512")),
        ("leaf-policy+sub", "ca", Some(critical_policy)),
        ("leaf+sub-policy", "ca", Some(critical_policy)),
        ("leaf+sub-constraints", "ca", Some("unsupported critical extension, policyConstraints")),
        ("leaf-ca+sub", "ca", Some("reissue it with CA:FALSE")),
        ("leaf+sub", "ca-policy", None),
    ] {
        fixture.use_chain(presented).await?;
        // psql cannot bind the channel to a certificate that is signed with Ed448.
        let url = format!("sslmode=verify-ca sslrootcert={root}.crt channel_binding=disable");
        let (psql, postrider) = (fixture.psql(&url, "").await?, fixture.postrider(&url, "").await?);
        ensure!(psql.session.is_some(), "{presented}: {psql:?}");
        let as_expected = refusal.map_or(postrider.session.is_some(), |text| postrider.stderr.contains(text));
        ensure!(as_expected, "{presented}: {postrider:?}");
        // Without verification, only the server's own key matters.
        let unverified = fixture.postrider("sslmode=require", "").await?;
        ensure!(unverified.session.is_some() == (presented != "server-p521"), "{presented}: {unverified:?}");
    }

    let sql = fixture.tls.connect("postgres").await?;
    let set_password =
        |iterations| format!("set scram_iterations = {iterations}; alter role app password 'relay-secret'");
    sql.batch_execute(&set_password(600_000)).await?;
    let refused = fixture.postrider("sslmode=require", "").await?;
    ensure!(
        refused.session.is_none() && refused.stderr.contains("set scram_iterations = 100000"),
        "{refused:?}"
    );
    sql.batch_execute(&set_password(100_000)).await?;
    ensure!(compare(&fixture, "sslmode=require", "").await?);
    Ok(())
}
