//! TLS and authentication cases for RabbitMQ.

use anyhow::{Context as _, Result};

use super::fixture::{Fixture, NAMES, PASSWORD, ROLE};
use super::{Expected, Row, Table, check_rotation};
use crate::Link;
use crate::link::frame::Protocol;
use crate::servers::url;
use crate::tls::authority::{
    Authority, CertificateSpec, Identity, KeyForm, KeyKind, Validity, signed_by_itself, write_key,
};

const SIDE: &str = "rabbitmq";

use Expected::{Delivers, Waits};

pub(super) async fn run<F: FnMut(&Row)>(fixture: &Fixture, all: bool, table: &mut Table<F>) -> Result<()> {
    trust(fixture, all, table).await?;
    client_certificates(fixture, all, table).await?;
    if all {
        kinds_of_keys(fixture, table).await?;
        passwords(fixture, table).await?;
    }
    changed_password(fixture, table).await
}

impl Fixture {
    /// The relay's `amqps` URL with the given host and query string.
    fn rabbitmq_url(&self, host: &str, parameters: &str) -> Result<String> {
        let port = self.rabbitmq.tls_port().context("find the amqps port")?;
        Ok(format!("{}?{parameters}", url::rabbitmq("amqps", ROLE, PASSWORD, host, port, "/")))
    }
}

/// Cases for server certificate verification.
async fn trust<F: FnMut(&Row)>(fixture: &Fixture, all: bool, table: &mut Table<F>) -> Result<()> {
    let ours = format!("cacertfile={}", fixture.root());
    let program = |text: &str| anyhow::Ok(fixture.to_rabbitmq(&fixture.rabbitmq_url("localhost", text)?));
    let private = "private authority";
    table.row(fixture, SIDE, (private, "cacertfile"), &program(&ours)?, Delivers).await;
    let elsewhere = program(&format!("{ours}&server_name_indication=mq.example"))?;
    table.row(fixture, SIDE, (private, "another host name"), &elsewhere, Waits("not valid for name")).await;
    if !all {
        return Ok(());
    }
    table.row(fixture, SIDE, (private, "the system's roots"), &program("")?, Waits("UnknownIssuer")).await;
    let nowhere = program("cacertfile=/nowhere/root.pem")?;
    table
        .row(fixture, SIDE, (private, "a file that does not exist"), &nowhere, Waits("/nowhere/root.pem"))
        .await;
    let six = fixture.rabbitmq_url("[::1]", &ours)?;
    table.row(fixture, SIDE, ("IPv6", "cacertfile"), &fixture.to_rabbitmq(&six), Delivers).await;
    let proxy = Link::start(fixture.rabbitmq.tls_port().context("find the port")?, Protocol::Opaque)?;
    let through = fixture.to_rabbitmq(&proxy.through(&fixture.rabbitmq_url("localhost", &ours)?));
    table.row(fixture, SIDE, ("TCP proxy in front", "cacertfile"), &through, Delivers).await;

    let below = fixture.authority.intermediate("Intermediate CA")?;
    let by_intermediate = Fixture::server(&below, KeyKind::P256)?;
    fixture.rabbitmq.set_certificate(&by_intermediate).await?;
    table.row(fixture, SIDE, ("intermediate authority", "cacertfile"), &program(&ours)?, Delivers).await;
    let leaf = by_intermediate.chain.split_inclusive("-----END CERTIFICATE-----\n").next();
    let alone = Identity { chain: leaf.context("find the first certificate")?.to_owned(), ..by_intermediate };
    fixture.rabbitmq.set_certificate(&alone).await?;
    let missing = "intermediate authority, not sent";
    table.row(fixture, SIDE, (missing, "cacertfile"), &program(&ours)?, Waits("UnknownIssuer")).await;
    fixture
        .rabbitmq
        .set_certificate(&Fixture::server(&Authority::root("Untrusted CA")?, KeyKind::P256)?)
        .await?;
    table
        .row(fixture, SIDE, ("another authority", "cacertfile"), &program(&ours)?, Waits("UnknownIssuer"))
        .await;
    let expired =
        CertificateSpec { common_name: "localhost", names: &NAMES, life: Validity::Over, key: KeyKind::P256 };
    fixture.rabbitmq.set_certificate(&fixture.authority.issue(&expired)?).await?;
    table.row(fixture, SIDE, ("expired", "cacertfile"), &program(&ours)?, Waits("expired")).await;
    let self_signed = signed_by_itself(&NAMES)?;
    let own = format!("cacertfile={}", fixture.file("itself.pem", &self_signed.chain)?);
    fixture.rabbitmq.set_certificate(&self_signed).await?;
    table.row(fixture, SIDE, ("self-signed, CA:TRUE", "it as cacertfile"), &program(&own)?, Delivers).await;
    Ok(())
}

/// Cases for server key algorithms.
async fn kinds_of_keys<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let url = fixture.rabbitmq_url("localhost", &format!("cacertfile={}", fixture.root()))?;
    for kind in [KeyKind::P384, KeyKind::Ed25519, KeyKind::Rsa] {
        fixture.rabbitmq.set_certificate(&Fixture::server(&fixture.authority, kind)?).await?;
        table
            .row(
                fixture,
                SIDE,
                (&format!("key {kind:?}"), "cacertfile"),
                &fixture.to_rabbitmq(&url),
                Delivers,
            )
            .await;
    }
    Ok(())
}

/// The mechanism EXTERNAL: the certificate's common name is the user (plugin `rabbitmq_auth_mechanism_ssl`).
async fn client_certificates<F: FnMut(&Row)>(
    fixture: &Fixture,
    all: bool,
    table: &mut Table<F>,
) -> Result<()> {
    if all {
        fixture.rabbitmq.set_certificate(&Fixture::server(&fixture.authority, KeyKind::P256)?).await?;
    }
    let url = |identity: &str| {
        let text = format!("cacertfile={}&auth_mechanism=external{identity}", fixture.root());
        // The certificate replaces the password.
        anyhow::Ok(fixture.rabbitmq_url("localhost", &text)?.replace(&format!(":{PASSWORD}@"), "@"))
    };
    let presented = |name: &str, identity: &Identity, form: KeyForm| {
        let certificate = fixture.file(&format!("{name}.pem"), &identity.chain)?;
        let key = fixture.file(&format!("{name}.key"), &write_key(&identity.key, form)?)?;
        anyhow::Ok(fixture.to_rabbitmq(&url(&format!("&certfile={certificate}&keyfile={key}"))?))
    };
    let client = |common_name, key| {
        fixture.authority.issue(&CertificateSpec { common_name, names: &[], life: Validity::Long, key })
    };
    let ours = client(ROLE, KeyKind::P256)?;
    let program = presented("ours", &ours, KeyForm::Pkcs8)?;
    table.row(fixture, SIDE, ("EXTERNAL", "certificate, ECDSA in PKCS#8"), &program, Delivers).await;
    let encrypted = presented("encrypted", &ours, KeyForm::Encrypted)?;
    table.row(fixture, SIDE, ("EXTERNAL", "encrypted key"), &encrypted, Waits("the key is encrypted")).await;
    if !all {
        return Ok(());
    }
    table
        .row(
            fixture,
            SIDE,
            ("EXTERNAL", "no certificate"),
            &fixture.to_rabbitmq(&url("")?),
            Waits("EXTERNAL"),
        )
        .await;
    let other = presented("other", &client("somebody", KeyKind::P256)?, KeyForm::Pkcs8)?;
    table.row(fixture, SIDE, ("EXTERNAL", "certificate of an unknown user"), &other, Waits("403")).await;
    let old = presented("old", &ours, KeyForm::TraditionalEncrypted)?;
    table
        .row(fixture, SIDE, ("EXTERNAL", "encrypted key, old form"), &old, Waits("the key is encrypted"))
        .await;
    let mixed = Identity { key: client(ROLE, KeyKind::P256)?.key, ..ours };
    let mixed = presented("mixed", &mixed, KeyForm::Pkcs8)?;
    table
        .row(fixture, SIDE, ("EXTERNAL", "key of another certificate"), &mixed, Waits("not the key of"))
        .await;
    for (kind, form) in [
        (KeyKind::P256, KeyForm::Traditional),
        (KeyKind::P384, KeyForm::Pkcs8),
        (KeyKind::Rsa, KeyForm::Pkcs8),
        (KeyKind::Rsa, KeyForm::Traditional),
        (KeyKind::Ed25519, KeyForm::Pkcs8),
    ] {
        let program = presented("kind", &client(ROLE, kind)?, form)?;
        table
            .row(
                fixture,
                SIDE,
                ("EXTERNAL", &format!("certificate, {kind:?} in {form:?}")),
                &program,
                Delivers,
            )
            .await;
    }
    Ok(())
}

async fn passwords<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let plain = url::rabbitmq("amqp", ROLE, PASSWORD, "127.0.0.1", fixture.rabbitmq.port(), "/");
    table.row(fixture, SIDE, ("PLAIN", "not encrypted"), &fixture.to_rabbitmq(&plain), Delivers).await;
    let other = format!("{plain}?auth_mechanism=amqplain");
    table.row(fixture, SIDE, ("AMQPLAIN", "not encrypted"), &fixture.to_rabbitmq(&other), Delivers).await;
    let wrong = plain.replace(PASSWORD, "wr0ng-secret");
    table.row(fixture, SIDE, ("PLAIN", "wrong password"), &fixture.to_rabbitmq(&wrong), Waits("403")).await;
    Ok(())
}

/// `rabbitmq.password_file` is read at each login.
async fn changed_password<F: FnMut(&Row)>(fixture: &Fixture, table: &mut Table<F>) -> Result<()> {
    let file = fixture.file("password", &format!("{PASSWORD}\n"))?;
    let url = fixture.rabbitmq_url("localhost", &format!("cacertfile={}", fixture.root()))?;
    let url = url.replace(&format!(":{PASSWORD}@"), "@");
    let program = fixture.to_rabbitmq(&url).set("rabbitmq.password_file", &file);
    let mut relay = program.run()?;
    let found = check_rotation(fixture, &mut relay, async || {
        fixture.file("password", "n3w-secret\n")?;
        fixture.rabbitmq.ctl().run(&["change_password", ROLE, "n3w-secret"]).await?;
        fixture.rabbitmq.ctl().close_all_connections("a password has changed").await
    });
    let found = found.await.map_err(|error| format!("{error:#}"));
    table.push(SIDE, ("the password changes", "password_file changes too"), Delivers, found);
    Ok(())
}
