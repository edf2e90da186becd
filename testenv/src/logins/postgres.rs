//! TLS and authentication cases for PostgreSQL.

use anyhow::{Context as _, Result};

use super::fixture::{Fixture, PASSWORD, ROLE};
use super::{Expected, Row, Table, check_rotation};
use crate::Link;
use crate::link::frame::Protocol;
use crate::servers::url;
use crate::tls::authority::{
    Authority, CertificateSpec, Identity, KeyForm, KeyKind, Validity, signed_by_itself, write_key,
};

const SIDE: &str = "postgres";
/// The `pg_hba.conf` rule for password authentication.
const PASSWORDS: &str = "host all all all scram-sha-256";

use Expected::{Delivers, Ends, Waits};

pub(super) async fn run<F: FnMut(&Row)>(fixture: &Fixture, all: bool, table: &mut Table<F>) -> Result<()> {
    trust(fixture, all, table).await?;
    client_certificates(fixture, all, table).await?;
    if all {
        kinds_of_keys(fixture, table).await?;
        passwords(fixture, table).await?;
        transports(fixture, table).await?;
    }
    changed_password(fixture, table).await
}

impl Fixture {
    /// The relay's URL with the given host and query string.
    fn postgres_url(&self, host: &str, parameters: &str) -> String {
        let url = url::postgres(ROLE, PASSWORD, self.postgres.port(), self.env.name());
        format!("{}?{parameters}", url.replace("@127.0.0.1:", &format!("@{host}:")))
    }
}

/// Cases for server certificate verification.
async fn trust<F: FnMut(&Row)>(fixture: &Fixture, all: bool, table: &mut Table<F>) -> Result<()> {
    let root = fixture.root();
    let full = format!("sslmode=verify-full&sslrootcert={root}");
    let chain = format!("sslmode=verify-ca&sslrootcert={root}");
    let named = |text: &str| fixture.to_postgres(&fixture.postgres_url("localhost", text));
    let elsewhere = |text: &str| {
        fixture.to_postgres(&fixture.postgres_url("db.example", &format!("{text}&hostaddr=127.0.0.1")))
    };

    fixture.postgres.set_certificate(&Fixture::server(&fixture.authority, KeyKind::P256)?).await?;
    let private = "private authority";
    table.row(fixture, SIDE, (private, "verify-full"), &named(&full), Delivers).await;
    let other_name = "verify-full, another host name";
    table.row(fixture, SIDE, (private, other_name), &elsewhere(&full), Waits("not valid for name")).await;
    if all {
        table
            .row(fixture, SIDE, (private, "verify-ca, another host name"), &elsewhere(&chain), Delivers)
            .await;
        table
            .row(fixture, SIDE, (private, "require, no root"), &elsewhere("sslmode=require"), Delivers)
            .await;
        let system = "sslmode=verify-full&sslrootcert=system";
        table
            .row(
                fixture,
                SIDE,
                (private, "verify-full, the system's roots"),
                &named(system),
                Waits("UnknownIssuer"),
            )
            .await;
    }

    let below = fixture.authority.intermediate("Intermediate CA")?;
    let by_intermediate = Fixture::server(&below, KeyKind::P256)?;
    fixture.postgres.set_certificate(&by_intermediate).await?;
    table.row(fixture, SIDE, ("intermediate authority", "verify-full"), &named(&full), Delivers).await;
    if !all {
        return Ok(());
    }
    let leaf = by_intermediate.chain.split_inclusive("-----END CERTIFICATE-----\n").next();
    let alone = Identity { chain: leaf.context("find the first certificate")?.to_owned(), ..by_intermediate };
    fixture.postgres.set_certificate(&alone).await?;
    let missing = "intermediate authority, not sent";
    table.row(fixture, SIDE, (missing, "verify-full"), &named(&full), Waits("UnknownIssuer")).await;

    fixture
        .postgres
        .set_certificate(&Fixture::server(&Authority::root("Untrusted CA")?, KeyKind::P256)?)
        .await?;
    table
        .row(fixture, SIDE, ("another authority", "verify-ca"), &named(&chain), Waits("UnknownIssuer"))
        .await;
    let rooted = format!("sslmode=require&sslrootcert={root}");
    table
        .row(
            fixture,
            SIDE,
            ("another authority", "require, with a root"),
            &named(&rooted),
            Waits("UnknownIssuer"),
        )
        .await;

    let addresses = &super::fixture::NAMES;
    let expired = CertificateSpec {
        common_name: "localhost",
        names: addresses,
        life: Validity::Over,
        key: KeyKind::P256,
    };
    fixture.postgres.set_certificate(&fixture.authority.issue(&expired)?).await?;
    table.row(fixture, SIDE, ("expired", "verify-full"), &named(&full), Waits("expired")).await;
    table.row(fixture, SIDE, ("expired", "verify-ca"), &named(&chain), Waits("expired")).await;

    let self_signed = signed_by_itself(addresses)?;
    let own = fixture.file("itself.pem", &self_signed.chain)?;
    fixture.postgres.set_certificate(&self_signed).await?;
    let own = format!("sslmode=verify-full&sslrootcert={own}");
    table
        .row(fixture, SIDE, ("self-signed, CA:TRUE", "verify-full, it as root"), &named(&own), Delivers)
        .await;
    Ok(())
}

/// Cases for server key algorithms.
async fn kinds_of_keys<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let url =
        fixture.postgres_url("localhost", &format!("sslmode=verify-full&sslrootcert={}", fixture.root()));
    for kind in [KeyKind::P384, KeyKind::Ed25519, KeyKind::Rsa] {
        fixture.postgres.set_certificate(&Fixture::server(&fixture.authority, kind)?).await?;
        table
            .row(
                fixture,
                SIDE,
                (&format!("key {kind:?}"), "verify-full"),
                &fixture.to_postgres(&url),
                Delivers,
            )
            .await;
    }
    Ok(())
}

/// `cert` and `clientcert=verify-full` (PostgreSQL manual, "Certificate Authentication").
async fn client_certificates<F: FnMut(&Row)>(
    fixture: &Fixture,
    all: bool,
    table: &mut Table<F>,
) -> Result<()> {
    fixture.postgres.set_certificate(&Fixture::server(&fixture.authority, KeyKind::P256)?).await?;
    fixture.postgres.trust_clients_of(fixture.authority.certificate()).await?;
    let url = |identity: &str| {
        let text = format!("sslmode=verify-full&sslrootcert={}{identity}", fixture.root());
        fixture.postgres_url("localhost", &text)
    };
    let presented = |name: &str, identity: &Identity, form: KeyForm| -> Result<String> {
        let certificate = fixture.file(&format!("{name}.pem"), &identity.chain)?;
        let key = fixture.file(&format!("{name}.key"), &write_key(&identity.key, form)?)?;
        Ok(url(&format!("&sslcert={certificate}&sslkey={key}")))
    };
    let client = |common_name, key| {
        fixture.authority.issue(&CertificateSpec { common_name, names: &[], life: Validity::Long, key })
    };
    let both = "clientcert=verify-full and scram";
    fixture
        .postgres
        .set_hba(&format!("hostssl all {ROLE} all scram-sha-256 clientcert=verify-full\n{PASSWORDS}"))
        .await?;
    let ours = client(ROLE, KeyKind::P256)?;
    let program = fixture.to_postgres(&presented("ours", &ours, KeyForm::Pkcs8)?);
    table.row(fixture, SIDE, (both, "certificate, ECDSA in PKCS#8"), &program, Delivers).await;
    let none = fixture.to_postgres(&url(""));
    table.row(fixture, SIDE, (both, "no certificate"), &none, Ends("valid client certificate")).await;
    let encrypted = fixture.to_postgres(&presented("encrypted", &ours, KeyForm::Encrypted)?);
    table.row(fixture, SIDE, (both, "encrypted key"), &encrypted, Ends("the key is encrypted")).await;
    if all {
        let other =
            fixture.to_postgres(&presented("other", &client("somebody", KeyKind::P256)?, KeyForm::Pkcs8)?);
        table.row(fixture, SIDE, (both, "certificate of another role"), &other, Ends("SQLSTATE 28P01")).await;
        let old = fixture.to_postgres(&presented("old", &ours, KeyForm::TraditionalEncrypted)?);
        table.row(fixture, SIDE, (both, "encrypted key, old form"), &old, Ends("the key is encrypted")).await;
        let mixed = Identity { key: client(ROLE, KeyKind::P256)?.key, ..ours.clone() };
        let mixed = fixture.to_postgres(&presented("mixed", &mixed, KeyForm::Pkcs8)?);
        table.row(fixture, SIDE, (both, "key of another certificate"), &mixed, Ends("not the key of")).await;
        fixture.postgres.set_hba(&format!("hostssl all {ROLE} all cert\n{PASSWORDS}")).await?;
        for (kind, form) in [
            (KeyKind::P256, KeyForm::Traditional),
            (KeyKind::P384, KeyForm::Pkcs8),
            (KeyKind::Rsa, KeyForm::Pkcs8),
            (KeyKind::Rsa, KeyForm::Traditional),
            (KeyKind::Ed25519, KeyForm::Pkcs8),
        ] {
            let program = fixture.to_postgres(&presented("kind", &client(ROLE, kind)?, form)?);
            let text = format!("certificate, {kind:?} in {form:?}");
            table.row(fixture, SIDE, ("cert", &text), &program, Delivers).await;
        }
    }
    fixture.postgres.set_hba(PASSWORDS).await
}

/// Cases for password authentication methods.
async fn passwords<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let encrypted = format!("sslmode=verify-full&sslrootcert={}", fixture.root());
    let url = |text: &str| fixture.to_postgres(&fixture.postgres_url("localhost", text));
    table.row(fixture, SIDE, ("scram", "not encrypted"), &url("sslmode=disable"), Delivers).await;
    table
        .row(
            fixture,
            SIDE,
            ("scram", "encrypted, no channel binding"),
            &url(&format!("{encrypted}&channel_binding=disable")),
            Delivers,
        )
        .await;
    let bound = url(&format!("{encrypted}&channel_binding=require"));
    table.row(fixture, SIDE, ("scram", "channel_binding=require"), &bound, Delivers).await;
    let wrong = fixture.postgres_url("localhost", &encrypted).replace(PASSWORD, "wr0ng-secret");
    table
        .row(fixture, SIDE, ("scram", "wrong password"), &fixture.to_postgres(&wrong), Ends("SQLSTATE 28P01"))
        .await;

    fixture.postgres.set_hba("host all all all password").await?;
    table.row(fixture, SIDE, ("password", "encrypted"), &url(&encrypted), Delivers).await;
    let set = format!("alter role {ROLE} password '{PASSWORD}'");
    fixture.execute(&format!("set password_encryption = 'md5'; {set}; reset password_encryption")).await?;
    fixture.postgres.set_hba(&format!("host all {ROLE} all md5\n{PASSWORDS}")).await?;
    table.row(fixture, SIDE, ("md5", "not encrypted"), &url("sslmode=disable"), Delivers).await;
    table.row(fixture, SIDE, ("md5", "encrypted"), &url(&encrypted), Delivers).await;
    fixture.execute(&set).await?;
    fixture.postgres.set_hba(PASSWORDS).await
}

/// Cases for IPv6, proxies and TLS versions.
async fn transports<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let full = format!("sslmode=verify-full&sslrootcert={}", fixture.root());
    let six = fixture.to_postgres(&fixture.postgres_url("[::1]", &full));
    table.row(fixture, SIDE, ("IPv6", "verify-full"), &six, Delivers).await;
    let proxy = Link::start(fixture.postgres.port(), Protocol::Opaque)?;
    let through = fixture.to_postgres(&proxy.through(&fixture.postgres_url("localhost", &full)));
    table.row(fixture, SIDE, ("TCP proxy in front", "verify-full"), &through, Delivers).await;
    for version in ["TLSv1.2", "TLSv1.3"] {
        let only = [("ssl_min_protocol_version", version), ("ssl_max_protocol_version", version)];
        fixture.postgres.configure(&only)?;
        fixture.postgres.reload_and_wait().await?;
        let program = fixture.to_postgres(&fixture.postgres_url("localhost", &full));
        table.row(fixture, SIDE, (&format!("only {version}"), "verify-full"), &program, Delivers).await;
    }
    Ok(())
}

/// `postgres.password_file` is read at each login.
async fn changed_password<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let file = fixture.file("password", &format!("{PASSWORD}\n"))?;
    let text = format!("sslmode=verify-full&sslrootcert={}", fixture.root());
    let url = fixture.postgres_url("localhost", &text).replace(&format!(":{PASSWORD}@"), "@");
    let program = fixture.to_postgres(&url).set("postgres.password_file", &file);
    let mut relay = program.run()?;
    let found = check_rotation(fixture, &mut relay, async || {
        fixture.file("password", "n3w-secret\n")?;
        let end = "select pg_terminate_backend(pid) from pg_stat_activity where usename";
        fixture.execute(&format!("alter role {ROLE} password 'n3w-secret'; {end} = '{ROLE}'")).await
    });
    let found = found.await.map_err(|error| format!("{error:#}"));
    table.push(SIDE, ("the password changes", "password_file changes too"), Delivers, found);
    fixture.execute(&format!("alter role {ROLE} password '{PASSWORD}'")).await
}
