//! Runs the binary as a pod template describes it, in place of a kubelet.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use testenv::install;
use testenv::process::{Account, WorkDir};
use testenv::relay::{Program, Relay};

use super::api_server::Clients;
use crate::support::{BINARY, LIMIT};

/// What the image provides besides the binary: the C library and its loader.
const LIBRARIES: [&str; 4] = ["/lib", "/lib64", "/usr/lib", "/usr/lib64"];
const ENTRYPOINT: &str = "/usr/bin/postrider";

pub(super) fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The binary in a bubblewrap sandbox with a container's user, variables and mounts, and nothing else.
///
/// It shares the host's network, so it listens on a free loopback port instead of the container's.
pub(super) struct Pod<'a> {
    pub(super) program: Program,
    pub(super) args: Vec<&'a str>,
    pub(super) container: &'a Value,
    _volumes: Vec<WorkDir>,
}

/// The objects that a pod can refer to.
struct Stored<'a>(&'a [Value]);

impl Stored<'_> {
    /// The keys and decoded values of a Secret or a `ConfigMap`.
    fn data(&self, kind: &str, name: &Value) -> Result<Vec<(String, String)>> {
        let found =
            self.0.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == *name);
        let data = found.and_then(|object| object["data"].as_object());
        let decode = |(key, value): (&String, &Value)| {
            let bytes =
                if kind == "Secret" { BASE64_STANDARD.decode(text(value))? } else { text(value).into() };
            Ok((key.clone(), String::from_utf8(bytes)?))
        };
        data.with_context(|| format!("find the {kind} {name}"))?.iter().map(decode).collect()
    }

    fn value(&self, kind: &str, name: &Value, key: &Value) -> Result<String> {
        let found = self.data(kind, name)?.into_iter().find(|(name, _)| key == name);
        Ok(found.with_context(|| format!("find the key {key} in {name}"))?.1)
    }

    /// Writes the files of a volume, or of one source of a projected volume.
    fn project(&self, source: &Value, folder: &WorkDir) -> Result<()> {
        if let Some(projected) = source.get("projected") {
            return items(&projected["sources"]).iter().try_for_each(|source| self.project(source, folder));
        }
        let (kind, reference) = match source.get("secret") {
            Some(reference) => ("Secret", reference),
            None => ("ConfigMap", &source["configMap"]),
        };
        let name = reference.get("secretName").unwrap_or(&reference["name"]);
        for item in items(&reference["items"]) {
            folder.write(text(&item["path"]), &self.value(kind, name, &item["key"])?)?;
        }
        if reference["items"].is_null() {
            for (file, content) in self.data(kind, name)? {
                folder.write(&file, &content)?;
            }
        }
        Ok(())
    }
}

impl<'a> Pod<'a> {
    /// Resolves the template of a Deployment or Job against the objects on the API server.
    pub(super) async fn of(clients: &Clients, workload: &'a Value) -> Result<Self> {
        Self::new(&clients.list("configmaps,secrets").await?, workload)
    }

    /// Resolves the template of a Deployment or Job against `objects`.
    pub(super) fn new(objects: &[Value], workload: &'a Value) -> Result<Self> {
        let (stored, spec) = (Stored(objects), &workload["spec"]["template"]["spec"]);
        let (container, identity) = (&spec["containers"][0], &spec["securityContext"]);
        ensure!(container["securityContext"]["readOnlyRootFilesystem"] == true, "the root is writable");
        let (user, group) = (identity["runAsUser"].to_string(), identity["runAsGroup"].to_string());
        let mut sandbox = Program::new(bubblewrap()?);
        let mut add =
            |arguments: &[&str]| sandbox = arguments.iter().fold(sandbox.clone(), Program::argument);
        add(&["--unshare-user", "--uid", &user, "--gid", &group, "--cap-drop", "ALL", "--die-with-parent"]);
        add(&["--unsetenv", "TMPDIR", "--setenv", "HOME", "/home/nonroot", "--chdir", "/"]);
        add(&["--proc", "/proc", "--dev", "/dev", "--dir", "/tmp", "--ro-bind", BINARY, ENTRYPOINT]);
        for folder in LIBRARIES.into_iter().filter(|folder| Path::new(folder).exists()) {
            add(&["--ro-bind", folder, folder]);
        }
        let mut volumes = Vec::new();
        for mount in items(&container["volumeMounts"]) {
            let volume = items(&spec["volumes"]).iter().find(|volume| volume["name"] == mount["name"]);
            let folder = WorkDir::create("pod", Account::current())?;
            stored.project(volume.with_context(|| format!("find the volume of {mount}"))?, &folder)?;
            add(&["--ro-bind", &folder.folder().to_string_lossy(), text(&mount["mountPath"])]);
            volumes.push(folder);
        }
        add(&["--remount-ro", "/", "--remount-ro", "/dev", ENTRYPOINT]);
        for variable in items(&container["env"]) {
            let value = match variable.pointer("/valueFrom/secretKeyRef") {
                Some(reference) => stored.value("Secret", &reference["name"], &reference["key"])?,
                None => text(&variable["value"]).to_owned(),
            };
            sandbox = sandbox.env(text(&variable["name"]), value);
        }
        // The image's default command is `run`.
        let args = container.get("args").map_or(vec!["run"], |args| items(args).iter().map(text).collect());
        Ok(Self { program: sandbox.set("http.listen", "127.0.0.1:0"), args, container, _volumes: volumes })
    }
}

/// Returns the path of bubblewrap, after checking that the system lets it create a user namespace.
fn bubblewrap() -> Result<PathBuf> {
    let program = install::conda("bubblewrap")?.join("bin/bwrap");
    let probe = Command::new(&program).args(["--unshare-user", "--ro-bind", "/", "/", "true"]).output()?;
    ensure!(
        probe.status.success(),
        "create a user namespace, which Ubuntu 24.04 denies an ordinary user unless the sysctl \
         kernel.apparmor_restrict_unprivileged_userns is 0: {}",
        String::from_utf8_lossy(&probe.stderr)
    );
    Ok(program)
}

/// Sends SIGTERM to the binary, because bubblewrap does not pass it on, and expects a clean exit.
pub(super) async fn terminate(relay: &mut Relay) -> Result<()> {
    let child = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", relay.pid()))?;
    testenv::process::run(Command::new("sh").args(["-c", "kill \"$0\"", child.trim()]))?;
    let exit = relay.wait_exit(LIMIT).await?;
    ensure!(exit.success(), "{exit}; the log:\n{}", relay.log_text());
    Ok(())
}

/// Runs the jobs that have not started yet, and reports each outcome as the job controller would.
pub(super) async fn run_jobs(clients: &Clients) -> Result<()> {
    for job in clients.list("jobs").await?.iter().filter(|job| job["status"]["startTime"].is_null()) {
        let pod = Pod::of(clients, job).await?;
        let output = pod.program.output(&pod.args).await?;
        println!("{:?}: {output}", pod.args);
        let time = &job["metadata"]["creationTimestamp"];
        let conditions = |types: [&str; 2]| types.map(|name| json!({"type": name, "status": "True"}));
        let status = if output.code == Some(0) {
            let conditions = conditions(["SuccessCriteriaMet", "Complete"]);
            json!({"startTime": time, "completionTime": time, "succeeded": 1, "conditions": conditions})
        } else {
            json!({"startTime": time, "failed": 1, "conditions": conditions(["FailureTarget", "Failed"])})
        };
        clients.set_status(&format!("job/{}", text(&job["metadata"]["name"])), status).await?;
    }
    Ok(())
}
