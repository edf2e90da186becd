//! A private kube-apiserver with etcd, and the clients that talk to it.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::process::{Account, Daemon, Port, WorkDir};
use testenv::tools::etcd::Etcd;
use testenv::{LIMIT, authority, eventually, install};

const TOKEN: &str = "test-token";

/// Runs helm and kubectl with a private home directory and kubeconfig, so they cannot reach another cluster.
pub(super) struct Clients {
    pub(super) home: WorkDir,
}

impl Clients {
    pub(super) fn new() -> Result<Self> {
        let home = WorkDir::create("kubernetes-clients", Account::current())?;
        home.write("kubeconfig", "{}")?;
        Ok(Self { home })
    }

    pub(super) async fn helm(&self, args: &[&str]) -> Result<String> {
        self.run("kubernetes-helm=4.2", "helm", args).await
    }

    pub(super) async fn kubectl(&self, args: &[&str]) -> Result<String> {
        self.run("kubernetes-client=1.34", "kubectl", args).await
    }

    /// Lists the objects of these comma-separated kinds, by kind and then by name.
    pub(super) async fn list(&self, kinds: &str) -> Result<Vec<Value>> {
        let mut list: Value = serde_json::from_str(&self.kubectl(&["get", kinds, "--output=json"]).await?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    pub(super) async fn create(&self, object: &Value, flags: &[&str]) -> Result<String> {
        self.home.write("object.json", &object.to_string())?;
        self.kubectl(&[&["create", "--filename=object.json", "--validate=false"], flags].concat()).await
    }

    /// Writes the status that a controller or a kubelet would report.
    pub(super) async fn set_status(&self, object: &str, status: Value) -> Result<()> {
        let patch = json!({"status": status}).to_string();
        self.kubectl(&["patch", object, "--subresource=status", "--type=merge", "--patch", &patch])
            .await
            .map(drop)
    }

    async fn run(&self, package: &str, program: &str, args: &[&str]) -> Result<String> {
        let home = self.home.folder();
        let mut command = tokio::process::Command::new(install::conda(package)?.join("bin").join(program));
        command.env_clear().env("HOME", home).current_dir(home).kill_on_drop(true);
        let output = command.args(args).arg("--kubeconfig").arg(home.join("kubeconfig")).output().await?;
        ensure!(
            output.status.success(),
            "run {program} {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// A running API server. Dropping it stops the server.
pub(super) struct ApiServer {
    _daemon: Daemon,
    _port: Port,
    _etcd: Etcd,
}

impl ApiServer {
    /// Starts the server and points `clients` at a new namespace, `fleet`, that admits only restricted pods.
    pub(super) async fn start(clients: &Clients) -> Result<Self> {
        let (etcd, port) = (Etcd::start().await?, Port::free()?);
        let identity = authority::signed_by_itself(&["127.0.0.1"])?;
        let folder = WorkDir::create("kube-apiserver", Account::current())?;
        let certificate = folder.write("certificate.pem", &identity.chain)?;
        folder.write("key.pem", &identity.key)?;
        folder.write("tokens.csv", &format!("{TOKEN},admin,1,system:masters\n"))?;
        let mut command = Command::new(install::conda("kubernetes-server=1.34")?.join("bin/kube-apiserver"));
        command.env_clear().args([
            &format!("--etcd-servers=http://127.0.0.1:{}", etcd.port().number()),
            &format!("--secure-port={}", port.number()),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--tls-cert-file=certificate.pem",
            "--tls-private-key-file=key.pem",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://127.0.0.1",
            "--service-account-key-file=certificate.pem",
            "--service-account-signing-key-file=key.pem",
            // No controller creates the default service account.
            "--disable-admission-plugins=ServiceAccount",
            // The cache needs progress notifications that this version of etcd does not send reliably.
            "--watch-cache=false",
        ]);
        let mut daemon = Daemon::start(command, folder)?;
        daemon.wait_listening(&port).await?;
        let server = format!("https://127.0.0.1:{}", port.number());
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": certificate}}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "fleet"}}],
        });
        clients.home.write("kubeconfig", &kubeconfig.to_string())?;
        // This installs kubectl, which must not count against the timeout below.
        clients.kubectl(&["version", "--client"]).await?;
        eventually("the API server", LIMIT, async || {
            Ok(clients.kubectl(&["get", "--raw=/readyz"]).await.ok())
        })
        .await
        .with_context(|| daemon.log())?;
        let metadata =
            json!({"name": "fleet", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}});
        clients.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}), &[]).await?;
        for kind in ["ServiceMonitor", "PrometheusRule"] {
            clients.create(&operator_resource(kind), &[]).await?;
        }
        // `kubectl wait` fails instead of waiting while a definition has no conditions yet.
        let established =
            r#"--output=jsonpath={.items[*].status.conditions[?(@.type=="Established")].status}"#;
        eventually("the resource definitions", LIMIT, async || {
            let states = clients.kubectl(&["get", "crd", established]).await.unwrap_or_default();
            Ok((states.trim() == "True True").then_some(()))
        })
        .await?;
        Ok(Self { _daemon: daemon, _port: port, _etcd: etcd })
    }
}

/// Defines a resource of the Prometheus operator, without its schema.
fn operator_resource(kind: &str) -> Value {
    let plural = kind.to_lowercase() + "s";
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
        "spec": {
            "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}
