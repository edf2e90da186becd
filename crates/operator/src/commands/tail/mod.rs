//! `postrider tail`: streams event outcomes from the relay's `/events` endpoint.

pub(crate) mod arguments;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use anyhow::anyhow;
use postrider_config::{Config, Http, build};
use postrider_lookup::events::{self, Payloads};
use postrider_lookup::running_relay::{relay_address, request};
use postrider_postgres::Admin;
use postrider_service::events::{Client, Entry, Filter, Line};
use postrider_service::health::NAMES_HIDDEN;
use postrider_terminal::payload::Payload;
use postrider_terminal::signals::Signals;
use postrider_terminal::table::{Table, count, escape, escape_or_dash, or_dash};
use postrider_terminal::{notice, print_while_open};
use serde::Serialize;

use self::arguments::Tail;
use crate::connection::connect;
use crate::relay_status::fetch_status;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Runs until SIGINT or SIGTERM, or until stdout is closed. Fails only if the first connection does.
pub(crate) async fn tail(config: &Config, args: &Tail) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen().context("listen for signals")?;
    tokio::select! {
        // Print the events that have already arrived before handling a signal.
        biased;
        done = follow(config, args) => done?,
        _ = signals.next() => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints events until stdout is closed, reconnecting when necessary.
async fn follow(config: &Config, args: &Tail) -> anyhow::Result<()> {
    let address = match &args.relay {
        Some(address) => address.trim_start_matches("http://").trim_end_matches('/').to_owned(),
        None => {
            relay_address(config).map_err(|why| anyhow!("find the relay: {why}; name it with --relay"))?
        }
    };
    let relay = Relay { http: &config.http, address, filter: args.filter() };
    let mut printer = Printer::new(config, args).await?;
    let mut client = relay.open().await.map_err(|error| anyhow!("follow the events: {error}"))?;
    relay.explain_state().await;
    loop {
        match client.lines().await {
            Ok(lines) if printer.print(&lines).await? => {}
            Ok(_) => return Ok(()),
            Err(error) => {
                notice(&format!("lost the relay on http://{}: {error}; trying again", relay.address));
                client = relay.reconnect().await;
                notice("the relay answers again; events published in the meantime are not shown");
                relay.explain_state().await;
            }
        }
    }
}

/// The relay to connect to and the filter to request.
struct Relay<'a> {
    http: &'a Http,
    address: String,
    filter: Filter,
}

impl Relay<'_> {
    async fn open(&self) -> Result<Client, String> {
        // Reread the token on every connection, because it may have been rotated.
        let path = format!("/events?{}", self.filter.query());
        let request = request(self.http, &self.address, &path).map_err(|error| error.to_string())?;
        Client::open(&self.address, request).await
    }

    /// Retries until the relay answers, printing each new error once.
    async fn reconnect(&self) -> Client {
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(RECONNECT_DELAY).await;
            match self.open().await {
                Ok(client) => return client,
                Err(error) if error == last_error => {}
                Err(error) => {
                    notice(&error);
                    last_error = error;
                }
            }
        }
    }

    /// Explains missing names, and an empty stream (from a standby, for example).
    async fn explain_state(&self) {
        let Ok(relay) = fetch_status(self.http, &self.address).await else { return };
        if relay.anonymous {
            notice(NAMES_HIDDEN);
        }
        if let Some(reason) = relay.reason {
            let address = &self.address;
            let is_repeated = relay.detail.is_empty() || relay.detail == reason;
            let detail = if is_repeated { String::new() } else { format!(": {}", relay.detail) };
            notice(&format!("the relay on http://{address} is not ready: {reason}{detail}"));
        }
    }
}

const HEADER: [&str; 6] = ["time", "position", "aggregate", "type", "verdict", "delay"];

/// Prints events as table rows or JSON lines.
struct Printer {
    json: bool,
    table: Table,
    /// Reads payloads from the outbox table. Set only with `--payload`.
    payloads: Option<(Admin, Payloads)>,
}

/// One line of the `--json --payload` output.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(flatten)]
    event: &'a Entry<'a>,
    /// Omitted if the row is no longer in the outbox.
    #[serde(flatten)]
    payload: Option<Payload>,
}

impl Printer {
    async fn new(config: &Config, args: &Tail) -> anyhow::Result<Self> {
        let payloads = if args.payload {
            let admin = connect(config).await?;
            let payloads =
                events::payloads(&admin, &build::target(config)?, &config.outbox.columns()).await?;
            Some((admin, payloads))
        } else {
            None
        };
        Ok(Self { json: args.json, table: Table::new(&HEADER), payloads })
    }

    /// Prints lines from the stream. Returns false if stdout has been closed.
    async fn print(&mut self, lines: &str) -> anyhow::Result<bool> {
        if self.json && self.payloads.is_none() {
            let lines = lines.split_inclusive('\n').filter(|line| *line != "\n");
            return print_while_open(&lines.collect::<String>());
        }
        let mut text = String::new();
        // Empty lines are keepalives.
        for line in lines.lines().filter(|line| !line.is_empty()) {
            match serde_json::from_str(line)
                .context("parse an event; check that the address belongs to a relay")?
            {
                Line::Event(event) if self.payloads.is_some() => {
                    if !print_while_open(&(std::mem::take(&mut text) + &self.event(&event).await?))? {
                        return Ok(false);
                    }
                }
                Line::Event(event) => text += &self.event(&event).await?,
                Line::Lost { .. } if self.json => text += &(line.to_owned() + "\n"),
                Line::Lost { lost } => {
                    if !print_while_open(&std::mem::take(&mut text))? {
                        return Ok(false);
                    }
                    notice(&format!("skipped {} that arrived too fast to be shown", count(lost, "event")));
                }
            }
        }
        print_while_open(&text)
    }

    async fn event(&mut self, event: &Entry<'_>) -> anyhow::Result<String> {
        let payload = match (&self.payloads, &event.message_id) {
            (Some((admin, payloads)), Some(id)) => {
                events::payload(admin, payloads, id).await?.map(Payload::from)
            }
            _ => None,
        };
        if self.json {
            return Ok(serde_json::to_string(&EventJson { event, payload })? + "\n");
        }
        let row = self.table.render(&[cells(event)]);
        Ok(match (&self.payloads, payload) {
            (None, _) => row,
            (Some(_), Some(payload)) => row + &payload.lines(),
            (Some(_), None) if event.message_id.is_none() => row + "(no payload: its id is not known)\n",
            (Some(_), None) => row + "(no payload: its row is not in the outbox any more)\n",
        })
    }
}

fn cells(event: &Entry<'_>) -> Vec<String> {
    // Show only the time of day, to the millisecond.
    let time = event.at.split(['T', 'Z']).nth(1).and_then(|time| time.get(..12)).unwrap_or(&event.at);
    let aggregate = event.aggregate_type.as_deref().zip(event.aggregate_id.as_deref());
    let verdict = match &event.reason {
        Some(reason) => format!("{}: {reason}", event.verdict),
        None => event.verdict.to_string(),
    };
    let delay = match event.delay_ms {
        ms @ ..10_000 => format!("{ms} ms"),
        ms => format!("{} s", ms / 1000),
    };
    vec![
        escape(time),
        escape(&event.position),
        or_dash(aggregate.map(|(kind, id)| escape(&format!("{kind}/{id}")))),
        escape_or_dash(event.event_type.as_deref()),
        escape(&verdict),
        delay,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_formatted_as_a_table_row() {
        let line = r#"{"at":"2026-11-29T20:11:38.123456Z","position":"0/10/3","message_id":"E-1","aggregate_type":"order",
            "aggregate_id":"4\u001b2","event_type":null,"verdict":"retried","reason":"nacked","delay_ms":12345}"#;
        let Line::Event(event) = serde_json::from_str(line).expect("an event") else {
            panic!("expected an event")
        };
        assert_eq!(
            cells(&event),
            ["20:11:38.123", "0/10/3", "order/4\\u{1b}2", "-", "retried: nacked", "12 s"]
        );
    }
}
