//! Checks that the committed dashboard is up to date and that its queries are valid.

use super::*;

fn root() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn the_committed_dashboard_is_up_to_date() {
    let text = std::fs::read_to_string(root().join(DASHBOARD)).expect("read the dashboard");
    let file: Value = serde_json::from_str(&text).expect("it is JSON");
    assert!(file == dashboard(&root()).expect("a dashboard"), "run `cargo xtask dashboard`");
}

/// All panels, including those inside collapsed rows, and without the rows.
fn panels() -> Vec<Value> {
    let dashboard = dashboard(&root()).expect("a dashboard");
    let outer = dashboard["panels"].as_array().expect("panels");
    let all = outer
        .iter()
        .flat_map(|panel| [panel].into_iter().chain(panel["panels"].as_array().into_iter().flatten()));
    all.filter(|panel| panel["type"] != "row").cloned().collect()
}

#[test]
fn every_state_in_the_runbook_has_a_colour() {
    let runbook = std::fs::read_to_string(root().join("docs/runbook.md")).expect("read the runbook");
    let section =
        runbook.split("\n## ").find(|text| text.starts_with("The relay is not ready")).expect("the section");
    let cells =
        section.lines().filter(|line| line.starts_with("| `")).filter_map(|row| row.split('|').nth(1));
    let mut documented: Vec<&str> =
        cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).chain(["ready"]).collect();
    let mut coloured: Vec<&str> = panel::RELAY_STATES.iter().map(|(state, _)| *state).collect();
    documented.sort_unstable();
    coloured.sort_unstable();
    assert_eq!(coloured, documented);
}

#[test]
fn every_panel_has_its_own_id_and_says_why_it_is_empty() {
    let mut ids = std::collections::BTreeSet::new();
    for panel in panels() {
        assert!(ids.insert(panel["id"].as_u64()), "{}", panel["title"]);
        assert!(panel["fieldConfig"]["defaults"]["noValue"].is_string(), "{}", panel["title"]);
    }
}

#[cfg(feature = "all-tests")]
mod extended {
    mod states;

    use std::fmt::Write as _;
    use std::process::Command;

    use super::*;

    fn expressions() -> Vec<String> {
        let panels = panels();
        let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
        targets.map(|target| target["expr"].as_str().expect("an expression").to_owned()).collect()
    }

    fn find_panel(title: &str) -> Value {
        panels().into_iter().find(|panel| panel["title"] == title).unwrap_or_else(|| panic!("find {title}"))
    }

    #[test]
    fn every_metric_is_shown_and_every_query_parses() {
        let expressions = expressions();
        for metric in metrics(&root()).expect("metrics") {
            let shown = |expression: &String| {
                let parts = expression.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
                parts.into_iter().any(|part| part.strip_suffix("_bucket").unwrap_or(part) == metric.name)
            };
            assert!(expressions.iter().any(shown), "{} is not shown", metric.name);
        }
        // promtool checks rule files, so wrap each query in a rule and substitute Grafana's variables.
        let mut rules = "groups:\n  - name: dashboard\n    rules:\n".to_owned();
        for (number, expression) in expressions.iter().enumerate() {
            let filled = select_all(expression);
            writeln!(rules, "      - {{record: 'panel:{number}', expr: '{filled}'}}")
                .expect("writing to a string succeeds");
        }
        let printed = promtool("check", &rules);
        assert!(printed.contains(&format!("{} rules found", expressions.len())), "{printed}");
    }

    #[test]
    fn deployments_with_the_same_slot_name_are_shown_and_selected_separately() {
        let panel = find_panel("WAL remaining until the slot is invalidated");
        let query = panel["targets"][0]["expr"].as_str().expect("an expression");
        let mut input = Vec::new();
        // An active relay and its standby, another deployment, and a release without `postrider_info`.
        for (instance, database, value) in [(1, "eu", "5"), (2, "eu", "+Inf"), (3, "us", "7"), (4, "", "9")] {
            let mut add = |name: &str, labels: &str, value: &str| {
                let series = format!("postrider_{name}{{slot='s', instance='{instance}', {labels}}}");
                input.push(json!({"series": series, "values": value}));
            };
            add("slot_safe_bytes", "", value);
            add("ready", "reason='ready'", "1");
            if !database.is_empty() {
                add("info", &format!("database='{database}'"), "1");
            }
        }
        let [eu, us, old] = [("database='eu'", 5), ("database='us'", 7), ("", 9)]
            .map(|(label, value)| json!({"labels": format!("{{slot='s', {label}}}"), "value": value}));
        let checks = json!([
            {"expr": select_all(query), "exp_samples": [eu, us, old]},
            {"expr": select_all(&query.replace("$database", "us")), "exp_samples": [us]},
        ]);
        let tests = json!({"tests": [{"interval": "1m", "input_series": input, "promql_expr_test": checks}]});
        assert!(promtool("test", &tests.to_string()).contains("SUCCESS"));
    }

    /// Substitutes Grafana's variables with their defaults.
    fn select_all(expression: &str) -> String {
        let expression = expression.replace("$__rate_interval", "1m").replace("$__interval", "1m");
        query::DEPLOYMENT.iter().fold(expression, |text, label| text.replace(&format!("${label}"), ".*"))
    }

    /// Runs `promtool VERB rules` on a file with this content. It must succeed.
    fn promtool(verb: &str, content: &str) -> String {
        let path = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
        std::fs::write(&path, content).expect("write the rules");
        let checked = Command::new("promtool").args([verb, "rules"]).arg(&path).output();
        let checked = checked.expect("start promtool: `cargo xtask install` installs it, with prometheus");
        let printed =
            String::from_utf8_lossy(&checked.stdout).into_owned() + &String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{printed}");
        printed
    }
}
