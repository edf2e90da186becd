//! Runs the pods of the chart and of the kustomization against servers with TLS, and updates them as a Deployment would.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use testenv::relay::Relay;
use testenv::{
    Addresses, Certificates, Postgres, PostgresOptions, RabbitMq, RabbitMqOptions, Scope, Tls, eventually,
};
use yaml_rust2::{Yaml, YamlLoader};

use super::api_server::Clients;
use super::pod::{Pod, terminate, text};
use crate::support::{LIMIT, TestEnv, expect, observe_for};

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist");
/// Where the kustomization mounts the Secret `postrider`. The chart's values do the same.
const SECRETS: &str = "/run/secrets/postrider";

/// Both servers, and a database with a broker user that has only the documented permissions.
struct Site<'a> {
    clients: &'a Clients,
    postgres: &'a Postgres,
    broker: &'a RabbitMq,
    env: TestEnv,
}

impl<'a> Site<'a> {
    async fn new(clients: &'a Clients, postgres: &'a Postgres, broker: &'a RabbitMq) -> Result<Self> {
        let addresses = Addresses {
            postgres_port: postgres.port(),
            rabbitmq_port: broker.port(),
            ctl: broker.ctl().clone(),
        };
        let env = TestEnv::uninitialized(Scope::create(addresses, "pods").await?).await?;
        Ok(Self { clients, postgres, broker, env })
    }

    fn postgres_url(&self, login: &str) -> String {
        let (port, database) = (self.postgres.port(), self.env.name());
        let tls = format!("sslmode=verify-full&channel_binding=require&sslrootcert={SECRETS}/postgres.pem");
        format!("postgres://{login}@127.0.0.1:{port}/{database}?{tls}")
    }

    fn broker_url(&self, vhost: &str) -> Result<String> {
        let port = self.broker.tls_port().context("the broker has TLS")?;
        Ok(format!("amqps://relay@127.0.0.1:{port}/{vhost}?cacertfile={SECRETS}/rabbitmq.pem"))
    }

    /// Parses rendered manifests, and adds the Secrets that the operator creates.
    fn objects(&self, manifests: &str) -> Result<Vec<Value>> {
        let authority = |files: Option<&Certificates>| {
            anyhow::Ok(BASE64_STANDARD.encode(fs::read(files.context("the server has TLS")?.authority())?))
        };
        let relay = json!({
            "postgres-password": BASE64_STANDARD.encode("relay-secret"),
            "rabbitmq-password": BASE64_STANDARD.encode("br0ker-secret"),
            "wrong-password": BASE64_STANDARD.encode("wr0ng-secret"),
            "postgres.pem": authority(self.postgres.certificates())?,
            "rabbitmq.pem": authority(self.broker.certificates())?,
        });
        let admin = json!({"url": BASE64_STANDARD.encode(self.postgres_url("postgres:superuser-secret"))});
        let secret = |(name, data)| json!({"kind": "Secret", "metadata": {"name": name}, "data": data});
        let secrets = [("postrider", relay), ("admin", admin)].map(secret);
        Ok(YamlLoader::load_from_str(manifests)?.iter().map(to_json).chain(secrets).collect())
    }

    async fn chart(&self, password: &str, routing_key: &str) -> Result<Vec<Value>> {
        let (name, secret) = (self.env.name(), |key| json!({"name": "postrider", "key": key}));
        let values = json!({"databases": [{
            "name": "shop",
            "config": {
                "postgres": {"url": self.postgres_url(self.env.scope.roles().relay()), "slot": name, "publication": name},
                "rabbitmq": {"url": self.broker_url("%2f")?, "exchange": name, "routing_key": routing_key},
            },
            "secrets": {"postgresPassword": secret("postgres-password"), "rabbitmqPassword": secret(password)},
            "init": {"urlSecret": {"name": "admin", "key": "url"}, "args": ["--roles"]},
            "volumes": [{"name": "authorities", "secret": {"secretName": "postrider"}}],
            "volumeMounts": [{"name": "authorities", "mountPath": SECRETS, "readOnly": true}],
        }]});
        self.clients.home.write("values.json", &values.to_string())?;
        let chart = format!("{DIST}/helm/postrider");
        self.objects(&self.clients.helm(&["template", "test", &chart, "--values=values.json"]).await?)
    }

    /// Copies the kustomization and edits its configuration file, as the manual says.
    async fn kustomization(&self, broker_user: &str, routing_key: &str) -> Result<Vec<Value>> {
        let (copy, name) = (self.clients.home.subfolder("base")?, self.env.name());
        for file in fs::read_dir(format!("{DIST}/kubernetes/base"))? {
            let file = file?;
            fs::copy(file.path(), copy.join(file.file_name()))?;
        }
        let postgres = format!(
            "{:?}\nslot = {name:?}\npublication = {name:?}",
            self.postgres_url(self.env.scope.roles().relay())
        );
        let url = self.broker_url("%2f")?.replace("//relay@", &format!("//{broker_user}@"));
        let broker = format!("{url:?}\nexchange = {name:?}\nrouting_key = {routing_key:?}");
        let configuration = fs::read_to_string(copy.join("postrider.toml"))?
            .replace("\"postgres://postrider_relay@postgres/shop\"", &postgres)
            .replace("\"amqp://relay@rabbitmq/shop\"", &broker);
        ensure!(configuration.matches("127.0.0.1").count() == 2, "replace both URLs: {configuration}");
        fs::write(copy.join("postrider.toml"), configuration)?;
        self.objects(&self.clients.kubectl(&["kustomize", "base"]).await?)
    }

    /// Deploys `first`, tries to update to `broken`, and then updates to `second`.
    async fn expect_updates(&self, first: &[Value], broken: &[Value], second: &[Value]) -> Result<()> {
        let (first, broken, second) = (Version::of(first)?, Version::of(broken)?, Version::of(second)?);
        let configuration = first.pod.program.expect(&["config"]).await?;
        for setting in ["auto = true", "auto_retry = true"] {
            ensure!(configuration.contains(setting), "expected {setting} in:\n{configuration}");
        }
        let mut relays = first.roll_out(&mut Vec::new()).await?;
        assert_eq!(self.deliver().await?, "v1");
        first.pod.program.expect(&["doctor"]).await?;
        let encrypted = "select bool_and(ssl)::text from pg_stat_ssl join pg_stat_activity using (pid)
            where usename = 'RELAY_ROLE' and backend_type = 'walsender' and state = 'active'";
        assert_eq!(self.env.text(&self.env.scope.roles().fill(encrypted)).await?, "true");

        let stuck = broken.roll_out(&mut relays).await?;
        assert_eq!((relays.len(), stuck.len()), (2, 1), "no working relay is replaced");
        assert_eq!(self.deliver().await?, "v1");
        // The broken pod does not take the slot when the active relay is evicted either.
        terminate(&mut relays.remove(0)).await?;
        assert_eq!(self.deliver().await?, "v1");
        for mut relay in stuck {
            terminate(&mut relay).await?;
        }

        let updated = second.roll_out(&mut relays).await?;
        assert_eq!((relays.len(), updated.len()), (0, 2));
        assert_eq!(self.deliver().await?, "v2");
        for mut relay in updated {
            terminate(&mut relay).await?;
        }
        Ok(())
    }

    /// Returns the routing key with which a new event arrives.
    async fn deliver(&self) -> Result<String> {
        Ok(self.env.wait_message(&self.env.write_event().await?).await?.routing_key)
    }
}

/// One revision of a Deployment.
struct Version<'a> {
    spec: &'a Value,
    pod: Pod<'a>,
}

impl<'a> Version<'a> {
    fn of(objects: &'a [Value]) -> Result<Self> {
        let deployment = find(objects, "Deployment")?;
        Ok(Self { spec: &deployment["spec"], pod: Pod::new(objects, deployment)? })
    }

    /// Replaces `old`, oldest first, as far as the strategy and the readiness probe allow. Returns the new pods.
    async fn roll_out(&self, old: &mut Vec<Relay>) -> Result<Vec<Relay>> {
        let number = |path| {
            Ok::<_, anyhow::Error>(serde_json::from_value::<usize>(
                self.spec.pointer(path).context(path)?.clone(),
            )?)
        };
        let replicas = number("/replicas")?;
        let most = replicas + number("/strategy/rollingUpdate/maxSurge")?;
        let least = replicas - number("/strategy/rollingUpdate/maxUnavailable")?;
        let (mut new, mut ready) = (Vec::new(), 0);
        loop {
            if !old.is_empty() && old.len() + ready > least {
                terminate(&mut old.remove(0)).await?;
            } else if new.len() < replicas && old.len() + new.len() < most {
                let relay = self.pod.program.start(&self.pod.args)?;
                ready += usize::from(self.becomes_ready(&relay).await.with_context(|| relay.log_text())?);
                new.push(relay);
            } else {
                return Ok(new);
            }
        }
    }

    /// Probes until the pod is ready, or until it has stayed unready after finding the slot taken and the broker closed.
    async fn becomes_ready(&self, relay: &Relay) -> Result<bool> {
        let probe = async |kind: &str| {
            anyhow::Ok(relay.get(text(&self.pod.container[kind]["httpGet"]["path"])).await?.status == 200)
        };
        let settled = eventually("the pod to start", LIMIT, async || {
            let log = relay.log_text();
            if log.contains("no connection to RabbitMQ") && log.contains("standby: ") {
                observe_for(Duration::from_secs(1)).await;
                return probe("readinessProbe").await.map(Some);
            }
            Ok(probe("readinessProbe").await?.then_some(true))
        });
        let ready = settled.await?;
        ensure!(probe("livenessProbe").await?, "the pod is not live");
        Ok(ready)
    }
}

fn find<'a>(objects: &'a [Value], kind: &str) -> Result<&'a Value> {
    objects.iter().find(|object| object["kind"] == kind).with_context(|| format!("find the {kind}"))
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::Hash(map) => {
            map.iter().map(|(key, value)| (key.as_str().unwrap_or_default(), to_json(value))).collect()
        }
        Yaml::Array(list) => list.iter().map(to_json).collect(),
        Yaml::String(text) => json!(text),
        Yaml::Integer(number) => json!(number),
        Yaml::Boolean(flag) => json!(flag),
        _ => Value::Null,
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn pods_deliver_over_tls_and_survive_a_broken_update() -> Result<()> {
        let clients = Clients::new()?;
        let (postgres, broker) = tokio::try_join!(
            Postgres::start(PostgresOptions {
                fsync: false,
                tls: Tls::Offered,
                ..PostgresOptions::default()
            }),
            RabbitMq::start(RabbitMqOptions { tls: true, ..RabbitMqOptions::default() }),
        )?;
        broker.ctl().add_user("relay", "br0ker-secret").await?;
        broker.ctl().set_permissions("/", "relay", ["^t_pods_", "^t_pods_", "^$"]).await?;

        let site = Site::new(&clients, &postgres, &broker).await?;
        let first = site.chart("rabbitmq-password", "v1").await?;
        let job = Pod::new(&first, find(&first, "Job")?)?;
        job.program.expect(&job.args).await?;
        site.env.execute("alter role RELAY_ROLE password 'relay-secret'").await?;
        let (faulty, second) =
            (site.chart("wrong-password", "v2").await?, site.chart("rabbitmq-password", "v2").await?);
        site.expect_updates(&first, &faulty, &second).await?;

        let site = Site::new(&clients, &postgres, &broker).await?;
        expect(&site.env.admin, "init --roles", 0).await?;
        site.env.execute("alter role RELAY_ROLE password 'relay-secret'").await?;
        let first = site.kustomization("relay", "v1").await?;
        let (faulty, second) =
            (site.kustomization("missing", "v2").await?, site.kustomization("relay", "v2").await?);
        site.expect_updates(&first, &faulty, &second).await
    }
}
