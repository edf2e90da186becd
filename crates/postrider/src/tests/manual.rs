//! The tables of the operator's manual are those of the code.

use std::fmt::Write;

use postrider_relay::Fate;
use serde_json::Value;

use crate::commands;
use crate::config::readme_rows;
use crate::http::health::{Board, Health, sample};
use crate::http::metrics::{Kind, METRICS};
use crate::http::status::Status;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");

/// The manual.
pub(crate) fn text() -> String {
    std::fs::read_to_string(MANUAL).expect("read the manual")
}

/// The rows of the manual's section `heading` that begin with a name in backticks.
fn found(heading: &str) -> String {
    let manual = text();
    let section = manual.lines().skip_while(|line| *line != heading).skip(1);
    let section = section.take_while(|line| !line.starts_with("## "));
    section.filter(|line| line.starts_with("| `")).fold(String::new(), |rows, row| rows + row + "\n")
}

fn metrics_rows() -> String {
    METRICS.iter().fold(String::new(), |mut rows, metric| {
        let kind = match metric.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram { .. } => "histogram",
        };
        let labels = metric.labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
        writeln!(rows, "| `{}` | {kind} | {labels} | {} |", metric.name, metric.help)
            .expect("text takes text");
        rows
    })
}

#[test]
fn the_verdicts_are_those_of_the_code() {
    let rows = found("## In a terminal");
    let words: Vec<_> = rows.lines().filter_map(|row| row.split('`').nth(1)).collect();
    assert_eq!(words, Fate::WORDS);
}

#[test]
fn the_metrics_table_is_that_of_the_code() {
    let expected = metrics_rows();
    assert_eq!(
        found("## Metrics"),
        expected,
        "README.md of this crate, section Metrics, has to have these rows:\n{expected}"
    );
}

#[test]
fn the_configuration_table_is_that_of_the_code() {
    let expected = readme_rows();
    assert_eq!(
        found("## Configuration"),
        expected,
        "README.md of this crate, section Configuration, has to have these rows:\n{expected}"
    );
}

/// The keys of `/status` with those inside them; one whose value is a map by name stands for itself.
fn status_keys() -> Vec<String> {
    fn add(path: &str, value: &Value, keys: &mut Vec<String>) {
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                for (name, value) in inner {
                    add(&format!("{path}{}{name}", if path.is_empty() { "" } else { "." }), value, keys);
                }
            }
            _ => keys.push(path.to_owned()),
        }
    }
    let board = Board::new();
    let relay =
        postrider_relay::Snapshot { counters: postrider_relay::Counters::default(), ..sample::relay() };
    board.publish(Health {
        ready: Ok(()),
        detail: String::new(),
        relay: Some(relay),
        slot: Some(sample::slot()),
    });
    board.learn(|peers| peers.quarantine = Some(std::collections::BTreeMap::new()));
    let page =
        serde_json::to_value(Status::new("postrider", &board)).expect("a page has no maps with odd keys");
    let mut keys = Vec::new();
    add("", &page, &mut keys);
    keys.sort();
    keys
}

#[test]
fn every_key_of_the_status_page_is_in_the_manual() {
    let rows = found("## Pages for machines");
    let cells = rows.lines().filter_map(|row| row.split('|').nth(1));
    let mut named: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    named.sort_unstable();
    assert_eq!(named, status_keys(), "README.md of this crate, section Pages for machines");
}

#[test]
fn the_table_of_findings_is_that_of_the_code() {
    let expected = commands::readme_rows();
    assert_eq!(
        found("## What doctor finds"),
        expected,
        "README.md of this crate, section What doctor finds, has to have these rows:\n{expected}"
    );
}
