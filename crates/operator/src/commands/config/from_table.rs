//! `postrider config --from-table`: prints a configuration for an existing outbox table.

mod guess;

use std::process::ExitCode;

use postrider_config::{Config, OUTBOX_PRESETS, Sources, build, json};
use postrider_postgres::marking::Partitioning;
use postrider_postgres::{Admin, TableName, preflight};
use postrider_relay::{MappingSettings, Template};
use postrider_terminal::table::escape;
use postrider_terminal::{notice, print, print_json};

use self::guess::{Proposal, Status};
use crate::connection::connect;
use crate::exit::exit_code;
use crate::tables::column_values::{count_values, declared_values};
use crate::tables::sample::{Rows, TableSample, describe_table};
use crate::tables::status_column;

/// The rows from which the unit of a numeric time and the format of a text payload are inferred.
const SAMPLE_ROWS: u32 = 20;

/// The columns that these presets read are common in home-made tables, so one more column must identify the
/// framework.
const SIGNATURES: [(&str, &str); 2] = [("cap", "StatusName"), ("watermill", "offset")];

/// Exits with 1 if the user has to decide something before the configuration works.
pub(crate) async fn from_table(config: &Config, name: &TableName, json: bool) -> anyhow::Result<ExitCode> {
    let admin = connect(config).await?;
    let mut table = describe_table(&admin, name).await?;
    let mut proposal = Proposal::default();
    proposal.set("table", name.to_string(), "");
    if let Some((preset, mapping)) = matching_preset(&table) {
        let comment = format!("guess: the columns match; see `postrider config --preset {preset}`");
        proposal.set("preset", preset, &comment);
        proposal.time_column = mapping.columns.occurred_at.column.to_string();
        if mapping.due.is_none() {
            proposal.guess_due(&table);
        }
    } else {
        if let Err(error) = table.keep(&admin, Rows::Recent(SAMPLE_ROWS)).await {
            notice(&format!("using only column names and types: {error}"));
        }
        let status = read_status(&admin, &table).await;
        proposal.guess(name, &table, status.as_ref(), &Partitioning::read(&admin, name).await?);
    }
    let text = format!("[outbox]\n{}\n", proposal.lines.join("\n"));
    if json {
        let mut document = json::from_toml([&*text])?;
        document["decisions"] = proposal.decisions.clone().into();
        print_json(&document)?;
    } else {
        print(&format!("# Review the guesses, then check the result with `postrider preview`.\n\n{text}"))?;
        print(&destination_hint(config))?;
    }
    for warning in
        preflight::check_time_column(&admin, std::slice::from_ref(name), &proposal.time_column).await?
    {
        notice(&warning.to_string());
    }
    for decision in &proposal.decisions {
        notice(&format!("decision needed: {}", escape(decision)));
    }
    Ok(exit_code(proposal.decisions.is_empty()))
}

/// Reads the values of the column that looks like a poller's status. Without the privilege to count them, only the declared
/// values are known.
async fn read_status(admin: &Admin, table: &TableSample) -> Option<Status> {
    let column = table.columns.iter().find(|column| status_column::is_status(column))?.name.clone();
    let counts = count_values(admin, table, &column).await.unwrap_or_default();
    let declared = declared_values(admin, table, &column).await.unwrap_or_default();
    Some(Status { column, counts, declared })
}

/// The table does not show where its events belong, and the default destination is rarely what existing consumers expect.
fn destination_hint(config: &Config) -> String {
    let quoted = |template: &Template| toml::Value::from(template.to_string());
    format!(
        "\n# Name the exchange and the routing key to which your consumers' queues are bound:\n\
         # [rabbitmq]\n# exchange = {}\n# routing_key = {}\n",
        quoted(&config.rabbitmq.exchange),
        quoted(&config.rabbitmq.routing_key)
    )
}

/// Returns the first preset whose required columns all exist, and its mapping.
fn matching_preset(table: &TableSample) -> Option<(&'static str, MappingSettings)> {
    OUTBOX_PRESETS.iter().copied().filter(|preset| *preset != "none").find_map(|preset| {
        let sources = Sources { set: vec![format!("outbox.preset={preset}")], ..Sources::default() };
        let mapping = build::mapping(&sources.load().expect("built-in presets are valid").config);
        let signature = SIGNATURES.into_iter().filter(|(name, _)| *name == preset).map(|(_, column)| column);
        let is_match = mapping
            .required_columns()
            .into_iter()
            .chain(signature)
            .all(|column| table.column(column).is_some());
        is_match.then_some((preset, mapping))
    })
}
