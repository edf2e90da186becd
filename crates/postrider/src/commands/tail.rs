//! `postrider tail`: events as they pass the relay, and what became of each.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use postrider_postgres::{Admin, Payloads};
use serde::Serialize;

use super::status::{of_relay, relay_address};
use crate::cli::Tail;
use crate::config::build;
use crate::config::{Config, Http};
use crate::http::authorization;
use crate::http::events::{Client, Entry, Filter, Line};
use crate::output::payload::Payload;
use crate::output::table::{self, Sheet, note, plain, say_on};
use crate::signals::Signals;

/// The pause before the relay is asked again.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Until Ctrl-C, SIGTERM, or nobody reads any more. Exit code 1 if no relay answers at first.
pub(crate) async fn tail(config: &Config, words: &Tail) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen().context("listen for signals")?;
    tokio::select! {
        // What is being printed is finished first.
        biased;
        done = follow(config, words) => done?,
        _ = signals.next() => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns when nobody reads any more.
async fn follow(config: &Config, words: &Tail) -> anyhow::Result<()> {
    let address = match &words.relay {
        Some(address) => address.trim_start_matches("http://").trim_end_matches('/').to_owned(),
        None => {
            relay_address(config).map_err(|why| anyhow!("find the relay: {why}; name it with --relay"))?
        }
    };
    let relay = Relay { http: &config.http, address, filter: words.filter() };
    let mut printer = Printer::new(config, words).await?;
    let mut client = relay.open().await.map_err(|error| anyhow!("follow the events: {error}"))?;
    relay.tell_state().await;
    loop {
        match client.lines().await {
            Ok(lines) if printer.print(&lines).await? => {}
            Ok(_) => return Ok(()),
            Err(error) => {
                note(&format!(
                    "postrider: lost the relay on http://{}: {error}; trying again",
                    relay.address
                ));
                client = relay.open_again().await;
                note("postrider: the relay answers again; what passed in between is not shown");
                relay.tell_state().await;
            }
        }
    }
}

/// Whose events are followed, and which.
struct Relay<'a> {
    http: &'a Http,
    address: String,
    filter: Filter,
}

impl Relay<'_> {
    async fn open(&self) -> Result<Client, String> {
        // Each time anew: the token may have changed.
        let authorization = authorization(self.http).map_err(|error| error.to_string())?;
        Client::open(&self.address, &self.filter, &authorization).await
    }

    /// Tries for as long as it takes.
    async fn open_again(&self) -> Client {
        let mut told = String::new();
        loop {
            tokio::time::sleep(AGAIN_AFTER).await;
            match self.open().await {
                Ok(client) => return client,
                Err(error) if error == told => {}
                Err(error) => {
                    note(&format!("postrider: {error}"));
                    told = error;
                }
            }
        }
    }

    /// Why nothing may be seen: a standby, say, has no events.
    async fn tell_state(&self) {
        if let Ok(relay) = of_relay(self.http, &self.address).await
            && let Some(reason) = relay.reason
        {
            let address = &self.address;
            note(&format!(
                "postrider: the relay on http://{address} is not ready: {reason}: {}",
                relay.detail
            ));
        }
    }
}

const HEADER: [&str; 6] = ["time", "position", "aggregate", "type", "verdict", "delay"];

/// How events are printed.
struct Printer {
    json: bool,
    sheet: Sheet,
    /// Who reads payloads, and where.
    payloads: Option<(Admin, Payloads)>,
}

/// An event with its payload, as a document.
#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    event: &'a Entry<'a>,
    /// Left out where the row is not in the outbox any more.
    #[serde(flatten)]
    payload: Option<Payload>,
}

impl Printer {
    async fn new(config: &Config, words: &Tail) -> anyhow::Result<Self> {
        let payloads = if words.payload {
            let admin = Admin::connect(&build::server(config)?).await?;
            let payloads = admin.payloads(&build::subject(config)?, &build::mapping(config)?.columns).await?;
            Some((admin, payloads))
        } else {
            None
        };
        Ok(Self { json: words.json, sheet: Sheet::new(&HEADER), payloads })
    }

    /// Prints lines of the stream; false if nobody reads any more.
    async fn print(&mut self, lines: &str) -> anyhow::Result<bool> {
        if self.json && self.payloads.is_none() {
            let lines = lines.split_inclusive('\n').filter(|line| *line != "\n");
            return say_on(&lines.collect::<String>());
        }
        let mut text = String::new();
        // Empty ones only say that the relay is there.
        for line in lines.lines().filter(|line| !line.is_empty()) {
            match serde_json::from_str(line).context("read an event: is it a relay?")? {
                Line::Event(event) => text += &self.event(&event).await?,
                Line::Lost { .. } if self.json => text += &(line.to_owned() + "\n"),
                Line::Lost { lost } => {
                    if !say_on(&std::mem::take(&mut text))? {
                        return Ok(false);
                    }
                    note(&format!("postrider: {lost} more events passed, too fast to be shown"));
                }
            }
        }
        say_on(&text)
    }

    async fn event(&mut self, event: &Entry<'_>) -> anyhow::Result<String> {
        let payload = match (&self.payloads, &event.message_id) {
            (Some((admin, payloads)), Some(id)) => admin.payload(payloads, id).await?.map(Payload::from),
            _ => None,
        };
        if self.json {
            return Ok(serde_json::to_string(&Document { event, payload })? + "\n");
        }
        let row = self.sheet.render(&[cells(event)]);
        Ok(match (&self.payloads, payload) {
            (None, _) => row,
            (Some(_), Some(payload)) => row + &payload.lines(),
            (Some(_), None) => row + "(no payload: its row is not in the outbox any more)\n",
        })
    }
}

fn cells(event: &Entry<'_>) -> Vec<String> {
    // The day is today's.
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
        plain(time),
        plain(&event.position),
        table::or_dash(aggregate.map(|(kind, id)| plain(&format!("{kind}/{id}")))),
        table::or_dash(event.event_type.as_deref().map(plain)),
        plain(&verdict),
        delay,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_a_row() {
        let line = r#"{"at":"2026-11-29T20:11:38.123456Z","position":"0/10/3","message_id":"E-1","aggregate_type":"order",
            "aggregate_id":"4\u001b2","event_type":null,"verdict":"retried","reason":"nacked","delay_ms":12345}"#;
        let Line::Event(event) = serde_json::from_str(line).expect("an event") else {
            panic!("it is an event")
        };
        assert_eq!(
            cells(&event),
            ["20:11:38.123", "0/10/3", "order/4\\u{1b}2", "-", "retried: nacked", "12 s"]
        );
    }
}
