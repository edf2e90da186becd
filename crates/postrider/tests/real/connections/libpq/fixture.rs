//! Two private servers, and a way to see which session a client opens on them.
//!
//! Clients get an empty environment in which `HOME`, `PGHOST` and `PGPORT` point at this fixture, so that no
//! default can reach another server.

use std::path::Path;

use anyhow::{Result, ensure};
use testenv::authority::Identity;
use testenv::process::{Account, WorkDir};
use testenv::{Postgres, PostgresOptions, Stop, Tls};
use tokio::process::Command;

use crate::support::{BINARY, assert_no_secrets};

/// Creates certificates as the PostgreSQL manual does, with a common name only, and the client's files. The
/// certificates `v1` and `app` are X.509 version 1: OpenSSL 3.2 and later write that only with `-x509v1`.
const SETUP: &str = r"
set -e; umask 077
key='-nodes -newkey rsa:2048'
for ca in root other; do openssl req -x509 $key -subj /CN=root -keyout $ca.key -out $ca.crt; done
sign() { openssl req -new $key -subj /CN=$2 -keyout $1.key | openssl x509 -req -CA root.crt -CAkey root.key -out $1.crt $3; }
sign_v1() { openssl req -x509v1 $key -subj /CN=$2 -keyout $1.key -CA root.crt -CAkey root.key -config /dev/null -out $1.crt || sign $1 $2; }
echo subjectAltName=DNS:db.test > names
sign_v1 v1 db.test; sign_v1 app app; sign v3 other.test '-extfile names'; sign expired db.test '-days -1'
openssl x509 -in v1.crt -text | grep -q 'Version: 1'
openssl req -x509 $key -subj /CN=db.test -keyout self.key -out self.crt
printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\ndefault_crl_days=2\n' > ca.conf
touch index; echo 01 > number
ca='openssl ca -config ca.conf -cert root.crt -keyfile root.key'
$ca -gencrl -out empty.crl; $ca -revoke v3.crt; $ca -gencrl -out revoked.crl
printf '%s\n' '# comment' 'db.test:*:*:app:wrong' '127.0.0.1:*:postgres:app:relay-secret' '*:*:*:odd:a?Secret=1\:\\' > .pgpass
echo '*:*:*:*:wrong' > wrong.pgpass; cp .pgpass open.pgpass; chmod 644 open.pgpass
printf '[shop]\ndbname=template1\ndbname=ignored\n[broken]\nnonsense\n' > .pg_service.conf
printf '[shop]\nuser=ignored\n[system]\nsslmode=disable\n' > pg_service.conf
mkdir -p trusting/.postgresql; cp root.crt trusting/.postgresql
cp app.crt trusting/.postgresql/postgresql.crt; cp app.key trusting/.postgresql/postgresql.key
";

/// Creates the chain `ca`, `sub`, `leaf` with faulty variants of each certificate, which keep its name and key.
const CHAINS: &str = r#"
set -e; umask 077
for key in ca sub leaf; do openssl ecparam -genkey -name prime256v1 -noout -out $key.key; done
issue() {
  name=$1 key=$2 signer=$3 days=$4; shift 4; printf '%s\n' "$@" > extensions
  [ $key = $signer ] && by="-signkey $key.key" || by="-CA $signer.crt -CAkey $signer.key"
  openssl req -new -key $key.key -subj /CN=$key | openssl x509 -req $by -days $days -extfile extensions -out $name.crt
}
ca=basicConstraints=CA:TRUE; host=subjectAltName=DNS:db.test
for key in ca sub; do
  issue $key $key ca 2 $ca
  issue $key-expired $key ca -1 $ca
  issue $key-not-ca $key ca 2 basicConstraints=CA:FALSE
  issue $key-unmarked $key ca 2 subjectKeyIdentifier=hash
  issue $key-key-usage $key ca 2 keyUsage=keyCertSign
  issue $key-no-signing $key ca 2 $ca keyUsage=digitalSignature
  issue $key-for-clients $key ca 2 $ca extendedKeyUsage=clientAuth
  issue $key-critical $key ca 2 $ca 1.2.3.4=critical,ASN1:NULL
  issue $key-length-0 $key ca 2 $ca,pathlen:0
  issue $key-other-names $key ca 2 $ca 'nameConstraints=permitted;DNS:other.test'
done
issue leaf leaf sub 2 $host
issue leaf-ca leaf sub 2 $host $ca
issue leaf-no-signing leaf sub 2 $host keyUsage=cRLSign
issue leaf-self leaf leaf 2 $host
issue leaf-twin leaf leaf 3 $host
issue leaf-self-for-clients leaf leaf 2 $host $ca extendedKeyUsage=clientAuth
printf '%s\n' $host subjectKeyIdentifier=none authorityKeyIdentifier=none > extensions
openssl req -new -key leaf.key -subj /CN=ca | openssl x509 -req -CA ca.crt -CAkey ca.key -extfile extensions -out leaf-named-ca.crt
request='-key leaf.key -subj /CN=db.test'; by='-CA sub.crt -CAkey sub.key -out leaf-v1.crt'
openssl req -x509v1 $request $by -config /dev/null || openssl req -new $request | openssl x509 -req $by
"#;

/// Creates revocation lists for the chain `ca`, `sub`, `leaf` of [`CHAINS`]. Those with `revoked` in their name revoke
/// the certificate below their issuer.
pub(super) const LISTS: &str = r#"
set -e; umask 077
openssl ecparam -genkey -name prime256v1 -noout -out twin.key; openssl req -x509 -key twin.key -subj /CN=sub -out twin.crt
printf '[identified]\nauthorityKeyIdentifier=keyid\n' >> ca.conf
list() {
  name=$1 from=$3 until=$4 revoked=$5; ca="openssl ca -config ca.conf -cert $2.crt -keyfile $2.key"; shift 5
  : > index; [ -z "$revoked" ] || $ca -revoke $revoked.crt
  $ca -gencrl -crl_lastupdate ${from}0101000000Z -crl_nextupdate ${until}0101000000Z -out $name.crl "$@"
}
list ca ca 2020 2300 ''; list ca-revoked ca 2021 2300 sub; list ca-revoked-itself ca 2021 2300 ca
list sub sub 2020 2300 ''; list sub-revoked sub 2021 2300 leaf; list sub-newest sub 2022 2300 ''
list sub-expired sub 2023 2024 ''; list sub-future sub 2200 2300 ''; list sub-revoked-future sub 2200 2300 leaf
list forged twin 2023 2300 ''; list other-key twin 2023 2300 '' -crlexts identified
sed -i /crlnumber/d ca.conf; list sub-v1 sub 2020 2300 ''
"#;

/// Creates variants of the certificates of [`CHAINS`] that OpenSSL accepts and rustls does not.
pub(super) const UNSUPPORTED: &str = r"
set -e; umask 077
openssl ecparam -genkey -name secp521r1 -noout -out p521.key; openssl genpkey -algorithm ed448 -out ed448.key
issue() {
  name=$1 key=$2 subject=$3 by=$4; shift 4; printf '%s\n' $@ > extensions
  openssl req -new -key $key.key -subj /CN=$subject | openssl x509 -req $by -extfile extensions -out $name.crt
}
ca=basicConstraints=CA:TRUE; host=subjectAltName=DNS:db.test; policy=certificatePolicies=critical,1.2.3
for key in p521 ed448; do
  issue $key $key $key -signkey=$key.key $ca; issue leaf-by-$key leaf leaf -CA=$key.crt\ -CAkey=$key.key $host
done
issue server-p521 p521 leaf '-CA ca.crt -CAkey ca.key' $host
issue leaf-sha512 leaf leaf '-CA sub.crt -CAkey sub.key -sha512' $host
issue leaf-policy leaf leaf '-CA sub.crt -CAkey sub.key' $host $policy
issue sub-policy sub sub '-CA ca.crt -CAkey ca.key' $ca $policy
issue sub-constraints sub sub '-CA ca.crt -CAkey ca.key' $ca policyConstraints=critical,inhibitPolicyMapping:0
issue ca-policy ca ca -signkey=ca.key $ca $policy
";

pub(super) struct Fixture {
    /// The default server, which offers TLS.
    pub(super) tls: Postgres,
    /// A server without TLS.
    plain: Postgres,
    pub(super) home: WorkDir,
}

/// The result of running one client.
#[derive(Debug)]
pub(super) struct Attempt {
    /// If it succeeded: the server, login method, user, database, application name and TLS version.
    pub(super) session: Option<String>,
    pub(super) stderr: String,
}

impl Fixture {
    pub(super) async fn start() -> Result<Self> {
        let home = WorkDir::create("libpq", Account::current())?;
        let setup = Command::new("sh").args(["-c", SETUP]).current_dir(home.folder()).output().await?;
        ensure!(setup.status.success(), "{}", String::from_utf8_lossy(&setup.stderr));
        let start = async |tls| {
            let settings = vec![("log_connections".to_owned(), "on".to_owned())];
            let server = Postgres::start(PostgresOptions {
                fsync: false,
                tls,
                settings,
                ..PostgresOptions::version(18)?
            })
            .await?;
            let roles = r"create role app login superuser password 'relay-secret'; create role odd login password 'a?Secret=1:\'";
            server.connect("postgres").await?.batch_execute(roles).await?;
            anyhow::Ok(server)
        };
        let mut fixture = Self { tls: start(Tls::Offered).await?, plain: start(Tls::Off).await?, home };
        let server = &fixture.tls;
        server.create_database("by_certificate").await?;
        server.write("data/pg_hba.conf", "local all all trust\nhostssl by_certificate all 127.0.0.1/32 cert\nhost all all 127.0.0.1/32 scram-sha-256\n")?;
        server.configure(&[(
            "ssl_ca_file",
            server.write("clients.crt", &fixture.read("root.crt")?)?.display().to_string(),
        )])?;
        fixture.use_certificate("v3").await?;
        Ok(fixture)
    }

    pub(super) fn read(&self, name: &str) -> Result<String> {
        Ok(std::fs::read_to_string(self.home.folder().join(name))?)
    }

    pub(super) async fn use_certificate(&mut self, name: &str) -> Result<()> {
        let identity =
            Identity { chain: self.read(&format!("{name}.crt"))?, key: self.read(&format!("{name}.key"))? };
        self.tls.certificates().expect("the server has TLS").replace(&identity)?;
        self.tls.restart(Stop::Fast).await
    }

    /// Creates the files of [`CHAINS`].
    pub(super) async fn create_chains(&self) -> Result<()> {
        self.run_script(CHAINS).await
    }

    /// Runs a shell script in the clients' folder.
    pub(super) async fn run_script(&self, script: &str) -> Result<()> {
        let setup = Command::new("sh").args(["-c", script]).current_dir(self.home.folder()).output().await?;
        ensure!(setup.status.success(), "{}", String::from_utf8_lossy(&setup.stderr));
        Ok(())
    }

    /// Concatenates the certificates in a list such as `leaf+sub`.
    pub(super) fn bundle(&self, names: &str) -> Result<String> {
        names.split('+').map(|name| self.read(&format!("{name}.crt"))).collect()
    }

    /// Makes the server present a list of certificates from [`CHAINS`].
    pub(super) async fn use_chain(&mut self, names: &str) -> Result<()> {
        let key = if names == "server-p521" { "p521.key" } else { "leaf.key" };
        let identity = Identity { chain: self.bundle(names)?, key: self.read(key)? };
        self.tls.certificates().expect("the server has TLS").replace(&identity)?;
        self.tls.restart(Stop::Fast).await
    }

    /// Replaces the placeholders for the servers' ports and socket directory.
    pub(super) fn expand(&self, text: &str) -> String {
        text.replace("$PORT", &self.tls.port().to_string())
            .replace("$PLAIN", &self.plain.port().to_string())
            .replace("$SOCKET", &self.tls.socket_folder().display().to_string())
    }

    /// `variables` has the form `NAME=value NAME=value`.
    pub(super) async fn psql(&self, url: &str, variables: &str) -> Result<Attempt> {
        self.run(&self.tls.bin().join("psql"), &["-Xwc", "select", "-d", &self.expand(url)], url, variables)
            .await
    }

    pub(super) async fn postrider(&self, url: &str, variables: &str) -> Result<Attempt> {
        let attempt = self.run(Path::new(BINARY), &["slot", "list"], url, variables).await?;
        assert_no_secrets(&attempt.stderr);
        Ok(attempt)
    }

    async fn run(&self, program: &Path, args: &[&str], url: &str, variables: &str) -> Result<Attempt> {
        let servers = [&self.tls, &self.plain].map(|server| (server, server.log().len()));
        let variables = self.expand(&format!(
            "HOME=. PGSYSCONFDIR=. PGHOST=127.0.0.1 PGPORT=$PORT PGUSER=app PGDATABASE=postgres {variables}"
        ));
        let mut command = Command::new(program);
        command
            .args(args)
            .current_dir(self.home.folder())
            .env_clear()
            .env("POSTRIDER_POSTGRES_URL", self.expand(url));
        let output =
            command.envs(variables.split(' ').filter_map(|pair| pair.split_once('='))).output().await?;
        let mut session = Vec::new();
        for (server, offset) in servers {
            for (_, event) in
                server.log()[offset..].lines().filter_map(|line| line.split_once("connection auth"))
            {
                let event = event.split(", cipher").next().unwrap_or(event).replace("=psql", "=postrider");
                session.push(format!("{} auth{event}", server.port()));
            }
        }
        ensure!(!output.status.success() || !session.is_empty(), "no login was logged for {url}");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Ok(Attempt { session: output.status.success().then(|| session.join("; ")), stderr })
    }
}
