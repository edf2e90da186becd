//! Checks the alert rules in `dist/prometheus` against the runbook and the list of metrics.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use postrider_service::metrics::{METRICS, consumers};

use super::pages;

/// The location of the runbook in the Debian package.
const RUNBOOK: &str = "file:///usr/share/doc/postrider/docs/runbook.md#";

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("dist/prometheus")
}

fn read(name: &str) -> String {
    std::fs::read_to_string(folder().join(name)).expect("read a file of dist/prometheus")
}

/// Splits a rules file into pairs of alert name and definition.
fn rules(text: &str) -> Vec<(&str, &str)> {
    let rules = text.split("- alert: ").skip(1);
    rules.map(|rule| rule.split_once('\n').expect("a rule has more than its name")).collect()
}

/// Extracts the Postrider metric names from `text`.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("postrider_")).collect()
}

#[test]
fn every_alert_has_annotations_a_test_and_a_runbook_section() {
    let (rules_text, tests) = (read("postrider.rules.yml"), read("postrider.rules.test.yml"));
    let rules = rules(&rules_text);
    let section = pages::section("runbook.md", "Alerts");
    let headings: BTreeSet<_> =
        section.lines().filter_map(|line| line.strip_prefix("### Postrider")).collect();
    let names: BTreeSet<_> = rules.iter().filter_map(|(name, _)| name.strip_prefix("Postrider")).collect();
    assert_eq!(names, headings, "alerts and runbook sections");
    for (name, rule) in rules {
        for part in ["severity: ", "summary: ", "description: "] {
            assert!(rule.contains(part), "{name} has no {part}");
        }
        // GitHub's anchors are headings in lower case.
        let url = format!("runbook_url: {RUNBOOK}{}\n", name.to_lowercase());
        assert!(rule.contains(&url), "{name} does not have {url}");
        assert!(tests.contains(&format!("- alertname: {name}\n")), "no test raises {name}");
    }
}

#[test]
fn alerts_use_only_existing_metrics() {
    let inbox = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/inbox-libraries.md");
    let inbox = std::fs::read_to_string(inbox).expect("read the inbox's manual");
    let queries = read("inbox.queries.yml");
    let known = |name: &str| {
        // postgres_exporter puts the query's name before the column's.
        let exported = queries.lines().filter_map(|line| line.strip_suffix(':')).any(|query| {
            let column = name.strip_prefix(query).and_then(|rest| rest.strip_prefix('_'));
            column.is_some_and(|column| queries.contains(&format!("\n    - {column}:\n")))
        });
        exported
            || METRICS.iter().any(|metric| metric.name == name)
            || consumers::names().any(|own| own == name)
            || inbox.contains(&format!("\n| `{name}` |"))
    };
    for name in metrics_in(&read("postrider.rules.yml")) {
        assert!(known(name), "there is no metric {name}");
    }
    assert!(!known("postrider_inbox_open_nothing") && !known("postrider_nothing"));
}

#[test]
fn every_metric_of_a_described_consumer_is_documented() {
    let page = pages::read("monitoring.md");
    for name in consumers::names() {
        assert!(page.contains(&format!("`{name}`")), "monitoring.md lacks {name}");
    }
}

#[cfg(feature = "all-tests")]
mod extended {
    use std::process::Command;

    use super::*;

    #[test]
    fn rules_pass_promtool_checks_and_tests() {
        for arguments in
            [["check", "config", "prometheus.yml"], ["test", "rules", "postrider.rules.test.yml"]]
        {
            let checked = Command::new("promtool").args(arguments).current_dir(folder()).output();
            let checked =
                checked.expect("start promtool: `cargo xtask install` installs it, with prometheus");
            let output =
                [checked.stdout, checked.stderr].map(|output| String::from_utf8_lossy(&output).into_owned());
            assert!(checked.status.success(), "promtool {}:\n{}", arguments.join(" "), output.concat());
        }
    }
}
