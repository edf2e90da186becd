//! Collects the public interface of a binary by observing it, so that the same code works for every release.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use serde_json::Value;
use testenv::Sql;
use testenv::relay::Program;

/// One line per command, flag, configuration key, metric, label, JSON key, column, function argument and chart
/// value.
#[derive(Default)]
pub(super) struct Interface(pub(super) BTreeSet<String>);

/// Lists the objects whose comment does not call them internal. Arguments are listed individually, so that appending an
/// optional one removes no entry.
const SQL_ENTRIES: &str = "
with internal (name) as (
    select object_names[2] from pg_description, pg_identify_object_as_address(classoid, objoid, objsubid)
    where object_names[1] = 'postrider' and starts_with(description, 'Internal:')),
routines as (
    select * from information_schema.routines where routine_schema = 'postrider' and routine_name not in (table internal))
select format('column %s.%s %s', table_name, column_name, udt_name)
from information_schema.columns where table_schema = 'postrider' and table_name not in (table internal)
union all
select format('function %s returns %s', routine_name, type_udt_name) from routines
union all
select format('function %s %s %s %s %s', routine_name, lower(parameter_mode),
        rank() over (partition by specific_name, parameter_mode order by ordinal_position), parameter_name, p.udt_name)
    || case when parameter_default is null then '' else ' optional' end
from routines join information_schema.parameters p using (specific_name)";

impl Interface {
    /// Walks the `--help` pages of all commands.
    pub(super) async fn add_commands(&mut self, program: &Program) -> Result<()> {
        let mut pending = vec!["postrider".to_owned()];
        while let Some(command) = pending.pop() {
            let args: Vec<&str> = command.split(' ').skip(1).chain(["--help"]).collect();
            let mut section = "";
            for line in program.expect(&args).await?.lines().filter(|line| !line.trim().is_empty()) {
                let mut words = line.split_whitespace().map(|word| word.trim_end_matches(','));
                match line.len() - line.trim_start().len() {
                    0 => section = line,
                    2 if section == "Commands:" => {
                        pending.extend(
                            words
                                .next()
                                .filter(|name| *name != "help")
                                .map(|name| format!("{command} {name}")),
                        );
                    }
                    2 | 6 => {
                        for flag in words.take_while(|word| word.starts_with('-')) {
                            if !["-h", "--help", "--config", "--set", "--color"].contains(&flag)
                                || command == "postrider"
                            {
                                self.0.insert(format!("flag {command} {flag}"));
                            }
                        }
                    }
                    _ => {}
                }
            }
            self.0.insert(format!("command {command}"));
        }
        Ok(())
    }

    /// Reads the output of `config --example`, in which keys without a default are commented out.
    pub(super) fn add_keys(&mut self, example: &str) {
        let mut section = "";
        for line in example.lines().map(|line| line.trim_start_matches("# ")) {
            if line.starts_with('[') && line.ends_with(']') {
                section = line.trim_matches(['[', ']']);
            } else if let Some((key, _)) = line.split_once(" = ").filter(|(key, _)| !key.contains([' ', '`']))
            {
                self.0.insert(format!("key {section}.{key}"));
            }
        }
    }

    pub(super) fn add_metrics(&mut self, page: &str) {
        for line in page.lines() {
            if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
                self.0.insert(format!("metric {name_and_type}"));
            } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
                let labels = labels.split(',').filter_map(|label| label.split_once('='));
                self.0.extend(labels.map(|(label, _)| format!("label {name} {label}")));
            }
        }
    }

    pub(super) fn add_json(&mut self, source: &str, json: &str) -> Result<()> {
        let value = serde_json::from_str(json).with_context(|| format!("parse {source}: {json}"))?;
        self.add_paths(&format!("json {source} "), &value);
        Ok(())
    }

    fn add_paths(&mut self, path: &str, value: &Value) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| self.add_paths(&format!("{path}[]"), item)),
            // The keys of `reasons` are data, and appear only after a periodic count.
            Value::Object(members) if path.rsplit('.').next() != Some("reasons") => {
                for (key, value) in members {
                    let path = format!("{path}.{key}");
                    self.add_paths(&path, value);
                    self.0.insert(path);
                }
            }
            _ => {}
        }
    }

    /// Adds the properties in the JSON schema of the chart's values, named by their place in the schema.
    pub(super) fn add_chart_values(&mut self, schema: &str) -> Result<()> {
        let schema: Value = serde_json::from_str(schema).context("parse the chart's schema")?;
        let mut pending = vec![(String::new(), &schema)];
        while let Some((path, node)) = pending.pop() {
            for (key, child) in node.as_object().into_iter().flatten() {
                if let Some(parent) = path.strip_suffix("/properties") {
                    self.0.insert(format!("chart {parent}/{key}").replace("/properties/", "/"));
                }
                pending.push((format!("{path}/{key}"), child));
            }
        }
        Ok(())
    }

    /// Runs `command` with `--json`, if this release has it.
    pub(super) async fn add_output(&mut self, program: &Program, command: &str, flags: &str) -> Result<()> {
        if !self.0.contains(&format!("flag postrider {command} --json")) {
            return Ok(());
        }
        let args: Vec<&str> = command.split(' ').chain(flags.split_whitespace()).chain(["--json"]).collect();
        let output = program.output(&args).await?;
        self.add_json(command, &output.stdout).with_context(|| output.to_string())
    }

    pub(super) async fn add_sql(&mut self, sql: &Sql) -> Result<()> {
        // Compiling this query takes several seconds.
        sql.batch_execute("set jit = off").await?;
        self.0.extend(sql.query(SQL_ENTRIES, &[]).await?.iter().map(|row| row.get(0)));
        Ok(())
    }
}
