//! Checks that the committed dashboard is up to date and that its queries are valid.

use std::fmt::Write as _;
use std::process::Command;

use super::*;

fn root() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn expressions(dashboard: &Value) -> Vec<String> {
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.map(|target| target["expr"].as_str().expect("an expression").to_owned()).collect()
}

#[test]
fn the_committed_dashboard_is_up_to_date() {
    let text = std::fs::read_to_string(root().join(DASHBOARD)).expect("read the dashboard");
    let file: Value = serde_json::from_str(&text).expect("it is JSON");
    assert!(file == dashboard(&root()).expect("a dashboard"), "run `cargo xtask dashboard`");
}

mod extended {
    use super::*;

    #[test]
    fn every_metric_is_shown_and_every_query_parses() {
        let dashboard = dashboard(&root()).expect("a dashboard");
        let expressions = expressions(&dashboard);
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
            let filled = expression.replace("$__rate_interval", "1m").replace("$slot", ".*");
            writeln!(rules, "      - {{record: 'panel:{number}', expr: '{filled}'}}")
                .expect("writing to a string succeeds");
        }
        let path = std::env::temp_dir().join(format!("postrider-dashboard-{}.yml", std::process::id()));
        std::fs::write(&path, rules).expect("write the rules");
        let checked = Command::new("promtool").args(["check", "rules"]).arg(&path).output();
        std::fs::remove_file(&path).expect("remove the rules");
        let checked = checked.expect("start promtool: `cargo xtask install` installs it, with prometheus");
        let printed =
            String::from_utf8_lossy(&checked.stdout).into_owned() + &String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{printed}");
        assert!(printed.contains(&format!("{} rules found", expressions.len())), "{printed}");
    }
}
