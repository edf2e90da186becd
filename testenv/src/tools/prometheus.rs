//! Runs Prometheus with the shipped alert rules, scaled so that alerts fire within seconds.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::process::{Account, Daemon, Port, WorkDir};
use crate::relay::http::request;
use crate::wait::{LIMIT, eventually};

const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// Each minute in the rules is replaced with this many seconds.
const MINUTE_S: u64 = 2;
/// Thresholds that would take too long or too much disk space to reach, with their replacements.
const THRESHOLDS: [(&str, &str); 10] = [
    (r#"attempt_seconds{slot=""}) > 900"#, r#"attempt_seconds{slot=""}) > 10"#),
    (r#"overdue_seconds{slot=""}) > 600"#, r#"overdue_seconds{slot=""}) > 5"#),
    ("postrider_oldest_spilled_seconds > 900", "postrider_oldest_spilled_seconds > 10"),
    ("postrider_scheduled_late_seconds > 60", "postrider_scheduled_late_seconds > 5"),
    ("postrider_oldest_pending_seconds > 300", "postrider_oldest_pending_seconds > 10"),
    ("postrider_oldest_unconfirmed_seconds > 300", "postrider_oldest_unconfirmed_seconds > 10"),
    ("unconfirmed_seconds[2s]) > 60", "unconfirmed_seconds[2s]) > 10"),
    ("offset 2s > 45", "offset 2s > 1.5"),
    ("postrider_canary_age_seconds > 180", "postrider_canary_age_seconds > 8"),
    ("postrider_slot_retained_bytes > 10737418240", "postrider_slot_retained_bytes > 50331648"),
];

/// A running Prometheus and the ports that it scrapes.
#[derive(Debug)]
pub struct Prometheus {
    _daemon: Daemon,
    port: Port,
    targets: Vec<Port>,
}

impl Prometheus {
    /// Starts Prometheus with a scaled copy of `rules` and reserves `targets` ports to scrape.
    pub async fn start(rules: &Path, targets: usize) -> Result<Self> {
        Self::with_namespaces(rules, &vec![""; targets]).await
    }

    /// Like [`Self::start`], with one target for each of these values of the label `namespace`.
    pub async fn with_namespaces(rules: &Path, namespaces: &[&str]) -> Result<Self> {
        Self::with_job(rules, "  - job_name: postrider", namespaces).await
    }

    /// Like [`Self::with_namespaces`]. `job` is an indented item of `scrape_configs`, without its targets.
    pub async fn with_job(rules: &Path, job: &str, namespaces: &[&str]) -> Result<Self> {
        let work_dir = WorkDir::create("prometheus", Account::find("prometheus")?)?;
        let rules = std::fs::read_to_string(rules).with_context(|| format!("read {}", rules.display()))?;
        work_dir.write("rules.yml", &scale_rules(&rules)?)?;
        let port = Port::free()?;
        let targets = namespaces.iter().map(|_| Port::free()).collect::<Result<Vec<_>>>()?;
        let group =
            |(port, name)| format!("{{targets: [{}], labels: {{namespace: '{name}'}}}}", address(port));
        let groups = targets.iter().zip(namespaces).map(group).collect::<Vec<_>>().join(", ");
        let settings = format!(
            "global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 500ms}}\n\
             rule_files: [rules.yml]\n\
             scrape_configs:\n{job}\n    static_configs: [{groups}]\n"
        );
        let settings = work_dir.write("prometheus.yml", &settings)?;
        let data = work_dir.subfolder("data")?;
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", settings.display()))
            .arg(format!("--storage.tsdb.path={}", data.display()))
            .arg(format!("--web.listen-address={}", address(&port)))
            .arg("--log.level=error");
        let daemon = Daemon::start(command, work_dir).context("run Prometheus: try `cargo xtask install`")?;
        let prometheus = Self { _daemon: daemon, port, targets };
        eventually("Prometheus to be ready", LIMIT, async || {
            Ok(prometheus.get("/-/ready").await.ok().map(drop))
        })
        .await?;
        Ok(prometheus)
    }

    /// The address of a scrape target, for use as `http.listen`.
    pub fn target(&self, number: usize) -> String {
        address(&self.targets[number])
    }

    /// Waits for a successful scrape of the target. Scraping begins a few seconds after startup.
    pub async fn wait_read(&self, number: usize, limit: Duration) -> Result<()> {
        let target = self.target(number);
        eventually(format!("Prometheus to read {target}"), limit, async || {
            let series = self.query("up").await?;
            let is_up = |one: &Value| one["metric"]["instance"] == *target && one["value"][1] == "1";
            Ok(series.iter().any(is_up).then_some(()))
        })
        .await
    }

    /// The names of the firing alerts, excluding pending ones.
    pub async fn alerts(&self) -> Result<BTreeSet<String>> {
        let answer: Value =
            serde_json::from_str(&self.get("/api/v1/alerts").await?).context("read alerts")?;
        let alerts = answer["data"]["alerts"].as_array().context("find the alerts in Prometheus' answer")?;
        let raised = alerts.iter().filter(|alert| alert["state"] == "firing");
        let name = |alert: &Value| alert["labels"]["alertname"].as_str().map(str::to_owned);
        raised.map(|alert| name(alert).context("read an alert's name")).collect()
    }

    /// Evaluates an expression, and returns its series with their `metric` and `value`.
    pub async fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let encoded = expression.bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat();
        let answer: Value = serde_json::from_str(&self.get(&format!("/api/v1/query?query={encoded}")).await?)
            .with_context(|| format!("read the result of {expression}"))?;
        answer["data"]["result"]
            .as_array()
            .cloned()
            .with_context(|| format!("find the result of {expression}"))
    }

    async fn get(&self, path: &str) -> Result<String> {
        let response = request(&address(&self.port), &format!("GET {path}"), "", ANSWER_LIMIT).await?;
        ensure!(response.status == 200, "ask Prometheus for {path}: status {}", response.status);
        Ok(response.body)
    }
}

fn address(port: &Port) -> String {
    format!("127.0.0.1:{}", port.number())
}

/// Shortens the durations in `rules` and applies [`THRESHOLDS`].
fn scale_rules(rules: &str) -> Result<String> {
    let mut text = String::new();
    for word in rules.split_inclusive([' ', '[', ']', ')', ':', '\n']) {
        let (bare, end) = word.split_at(word.len() - usize::from(!word.ends_with(char::is_alphanumeric)));
        match seconds(bare) {
            Some(seconds) => write!(text, "{seconds}s{end}").context("write a rule")?,
            None => text.push_str(word),
        }
    }
    for (original, scaled) in THRESHOLDS {
        ensure!(text.contains(original), "find {original:?} in the rules");
        text = text.replace(original, scaled);
    }
    Ok(text)
}

/// Converts a duration such as `15m` to scaled seconds.
fn seconds(word: &str) -> Option<u64> {
    let minutes = match word.chars().last()? {
        'm' => 1,
        'h' => 60,
        'd' => 24 * 60,
        _ => return None,
    };
    Some(word[..word.len() - 1].parse::<u64>().ok()? * minutes * MINUTE_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_thresholds_change_and_nothing_else() {
        let thresholds = THRESHOLDS.map(|(original, _)| original).join("\n");
        let scaled = THRESHOLDS.map(|(_, scaled)| scaled).join("\n");
        let rules = "for: 5m\nexpr: avg((max(a1m offset 15m))[1d:1m]) > 0.5\nwithin 15 minutes\n";
        let expected = "for: 10s\nexpr: avg((max(a1m offset 30s))[2880s:2s]) > 0.5\nwithin 15 minutes\n";
        assert_eq!(scale_rules(&(rules.to_owned() + &thresholds)).unwrap(), expected.to_owned() + &scaled);
        assert!(scale_rules(rules).is_err(), "a threshold that is not there");
    }
}
