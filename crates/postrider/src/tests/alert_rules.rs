//! The alerts in `dist/prometheus` are those that the manual explains, on metrics that exist.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::http::metrics::METRICS;
use crate::tests::manual::text as manual;

/// The manual where the package puts it.
const RUNBOOK: &str = "file:///usr/share/doc/postrider/README.md#";

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("dist/prometheus")
}

fn read(name: &str) -> String {
    std::fs::read_to_string(folder().join(name)).expect("read a file of dist/prometheus")
}

/// The rules, each with the lines that are its own.
fn rules(text: &str) -> Vec<(&str, &str)> {
    let rules = text.split("- alert: ").skip(1);
    rules.map(|rule| rule.split_once('\n').expect("a rule has more than its name")).collect()
}

/// The words in a text that begin like a metric.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with("postrider_")).collect()
}

#[test]
fn each_alert_says_what_a_person_needs_and_has_its_paragraph_in_the_manual() {
    let (rules_text, tests, manual) =
        (read("postrider.rules.yml"), read("postrider.rules.test.yml"), manual());
    let rules = rules(&rules_text);
    let section = manual.split_once("\n## Alerts and runbook\n").expect("the manual's section").1;
    let section = section.split("\n## ").next().expect("its text");
    let headings: BTreeSet<_> =
        section.lines().filter_map(|line| line.strip_prefix("### Postrider")).collect();
    let names: BTreeSet<_> = rules.iter().filter_map(|(name, _)| name.strip_prefix("Postrider")).collect();
    assert_eq!(names, headings, "the alerts, and the paragraphs of the manual");
    for (name, rule) in rules {
        for part in ["severity: ", "summary: ", "description: "] {
            assert!(rule.contains(part), "{name} has no {part}");
        }
        // GitHub's anchors are headings in small letters.
        let url = format!("runbook_url: {RUNBOOK}{}\n", name.to_lowercase());
        assert!(rule.contains(&url), "{name} does not have {url}");
        assert!(tests.contains(&format!("- alertname: {name}\n")), "no test raises {name}");
    }
}

#[test]
fn each_alert_asks_for_metrics_that_exist() {
    let inbox = Path::new(env!("CARGO_MANIFEST_DIR")).join("../inbox/README.md");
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
            || inbox.contains(&format!("\n| `{name}` |"))
    };
    for name in metrics_in(&read("postrider.rules.yml")) {
        assert!(known(name), "there is no metric {name}");
    }
    assert!(!known("postrider_inbox_open_nothing") && !known("postrider_nothing"));
}

#[test]
fn prometheus_takes_the_rules_and_they_pass_their_tests() {
    for arguments in [["check", "config", "prometheus.yml"], ["test", "rules", "postrider.rules.test.yml"]] {
        let checked = Command::new("promtool").args(arguments).current_dir(folder()).output();
        let checked = checked.expect("start promtool: `cargo xtask install` installs it, with prometheus");
        let said = [checked.stdout, checked.stderr].map(|said| String::from_utf8_lossy(&said).into_owned());
        assert!(checked.status.success(), "promtool {}:\n{}", arguments.join(" "), said.concat());
    }
}
