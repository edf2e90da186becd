//! Runs the binary as a pod template describes it, in place of a kubelet.

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use testenv::process::{Account, WorkDir};
use testenv::relay::Program;

use super::api_server::Clients;
use crate::support::BINARY;

pub(super) fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn items(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

/// The binary with a container's variables and files.
pub(super) struct Pod<'a> {
    pub(super) program: Program,
    pub(super) args: Vec<&'a str>,
    _volume: WorkDir,
}

impl<'a> Pod<'a> {
    /// Resolves the template of a Deployment or Job. Only the mount path and the listen address differ.
    pub(super) async fn of(clients: &Clients, workload: &'a Value) -> Result<Self> {
        let stored = clients.list("configmaps,secrets").await?;
        let data = |kind: &str, reference: &Value| {
            let found = stored
                .iter()
                .find(|object| object["kind"] == kind && object["metadata"]["name"] == reference["name"]);
            found
                .and_then(|object| object["data"].as_object())
                .with_context(|| format!("find the {kind} {reference}"))
        };
        let secret = |reference: &Value, key: &Value| {
            anyhow::Ok(String::from_utf8(
                BASE64_STANDARD.decode(text(&data("Secret", reference)?[text(key)]))?,
            )?)
        };
        let spec = &workload["spec"]["template"]["spec"];
        let volume = WorkDir::create("pod", Account::current())?;
        for source in items(&spec["volumes"][0]["projected"]["sources"]) {
            if let Some(reference) = source.get("secret") {
                for item in items(&reference["items"]) {
                    volume.write(text(&item["path"]), &secret(reference, &item["key"])?)?;
                }
            } else {
                for (name, content) in data("ConfigMap", &source["configMap"])? {
                    volume.write(name, text(content))?;
                }
            }
        }
        let container = &spec["containers"][0];
        let mount = text(&container["volumeMounts"][0]["mountPath"]);
        let mut program = Program::new(BINARY);
        for variable in items(&container["env"]) {
            let value = match variable.pointer("/valueFrom/secretKeyRef") {
                Some(reference) => secret(reference, &reference["key"])?,
                None => text(&variable["value"]).replace(mount, &volume.folder().to_string_lossy()),
            };
            program = program.env(text(&variable["name"]), value);
        }
        let args = items(&container["args"]).iter().map(text).collect();
        Ok(Self { program: program.set("http.listen", "127.0.0.1:0"), args, _volume: volume })
    }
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
