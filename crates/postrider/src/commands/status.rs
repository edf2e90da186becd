//! `postrider status`: slot, lag, quarantine and the relay's health on one screen.
//!
//! Both sides are asked for themselves: the server about the slot, the relay about itself. One that does
//! not answer does not hide the other.

mod page;
mod watch;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use postrider_postgres::{Admin, Error, Inspection, Server, Stop, Subject, Undelivered};
use serde::Serialize;

use crate::cli::Status;
use crate::config::build;
use crate::config::{Config, Http};
use crate::http;
use crate::http::status;
use crate::output::table;

/// The whole answer as a document.
#[derive(Serialize)]
struct Document {
    /// The slot as the server has it; null if it does not exist or the server does not answer.
    slot: Option<SlotNow>,
    /// Why the server does not answer.
    postgres_error: Option<String>,
    /// What would stop a relay, if anything.
    trouble: Option<Trouble>,
    /// What is in quarantine and undelivered: `parked`, `released`, both by `reasons`; `complete` is false where
    /// more are there than were counted. Null if that cannot be read.
    quarantine: Option<Undelivered>,
    /// Why it cannot be read.
    quarantine_error: Option<String>,
    /// The relay's own page `/status`; null if it does not answer.
    relay: Option<status::Status>,
    /// Why the relay does not answer.
    relay_error: Option<String>,
}

#[derive(Serialize)]
struct SlotNow {
    name: String,
    active_pid: Option<i32>,
    wal_status: Option<String>,
    confirmed_flush_lsn: Option<String>,
    restart_lsn: Option<String>,
    server_lsn: String,
    lag_bytes: Option<u64>,
    retained_bytes: Option<u64>,
    safe_bytes: Option<i64>,
}

#[derive(Serialize)]
struct Trouble {
    what: String,
    why: String,
    /// Statements and commands, in order.
    cure: Vec<String>,
}

/// Exit code 1 if the server does not answer. With `--watch`, until somebody ends it.
pub(crate) async fn status(config: &Config, words: Status) -> anyhow::Result<ExitCode> {
    let mut look = Look::new(config)?;
    if let Some(seconds) = words.watch {
        return watch::watch(&mut look, Duration::from_secs(seconds), words.output.json).await;
    }
    let document = look.again().await;
    if words.output.json {
        table::print_json(&document)?;
    } else {
        table::say(&page::page(&document, look.subject.slot()))?;
    }
    Ok(if document.postgres_error.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Who is asked; the connection to the server is kept for the next time.
struct Look<'a> {
    config: &'a Config,
    server: Server,
    subject: Subject,
    admin: Option<Admin>,
}

type Seen = (Inspection, Result<Undelivered, Error>);

impl<'a> Look<'a> {
    fn new(config: &'a Config) -> anyhow::Result<Self> {
        Ok(Self { config, server: build::server(config)?, subject: build::subject(config)?, admin: None })
    }

    /// Asks both sides.
    async fn again(&mut self) -> Document {
        let config = self.config;
        let (seen, page) = tokio::join!(self.ask_server(), relay_page(config));
        let (seen, quarantine, postgres_error) = match seen {
            Ok((seen, quarantine)) => (Some(seen), Some(quarantine), None),
            Err(error) => (None, None, Some(error.to_string())),
        };
        let (quarantine, quarantine_error) = match quarantine.transpose() {
            Ok(quarantine) => (quarantine, None),
            Err(error) => (None, Some(error.to_string())),
        };
        let (relay, relay_error) = match page {
            Ok(page) => (Some(page), None),
            Err(words) => (None, Some(words)),
        };
        let subject = &self.subject;
        Document {
            slot: seen.as_ref().and_then(|seen| slot_now(subject.slot(), seen)),
            trouble: seen
                .as_ref()
                .and_then(|seen| seen.verdict(subject).and_then(|()| seen.existing_are_sent(subject)).err())
                .map(Trouble::from),
            postgres_error,
            quarantine,
            quarantine_error,
            relay,
            relay_error,
        }
    }

    async fn ask_server(&mut self) -> Result<Seen, Error> {
        // The connection of the last time may be gone.
        if let Some(admin) = self.admin.take()
            && let Ok(seen) = ask(&admin, &self.subject).await
        {
            self.admin = Some(admin);
            return Ok(seen);
        }
        let admin = Admin::connect(&self.server).await?;
        let seen = ask(&admin, &self.subject).await?;
        self.admin = Some(admin);
        Ok(seen)
    }
}

async fn ask(admin: &Admin, subject: &Subject) -> Result<Seen, Error> {
    Ok((admin.inspect(subject).await?, admin.undelivered(subject.slot()).await))
}

fn slot_now(name: &str, seen: &Inspection) -> Option<SlotNow> {
    let slot = seen.slot.as_ref()?;
    let figures = crate::http::health::SlotFigures::of(seen);
    Some(SlotNow {
        name: name.to_owned(),
        active_pid: slot.active_pid,
        wal_status: slot.wal_status.clone(),
        confirmed_flush_lsn: slot.confirmed_flush_lsn.map(|lsn| lsn.to_string()),
        restart_lsn: slot.restart_lsn.map(|lsn| lsn.to_string()),
        server_lsn: seen.wal_lsn.to_string(),
        lag_bytes: figures.lag_bytes(),
        retained_bytes: figures.retained_bytes(),
        safe_bytes: slot.safe_wal_size,
    })
}

impl From<Stop> for Trouble {
    fn from(stop: Stop) -> Self {
        Self { what: stop.what, why: stop.why, cure: stop.cure }
    }
}

/// The relay's own word, if it can be reached from here.
async fn relay_page(config: &Config) -> Result<status::Status, String> {
    let address = relay_address(config)?;
    let page = of_relay(&config.http, &address).await?;
    if page.slot != config.postgres.slot {
        return Err(format!("the relay on http://{address} has another slot: {}", page.slot));
    }
    Ok(page)
}

/// Where the relay of this configuration answers.
pub(super) fn relay_address(config: &Config) -> Result<String, String> {
    let listen = &config.http.listen;
    if listen.is_empty() {
        return Err("http.listen is empty, so that no relay can be asked".to_owned());
    }
    let address = reachable(listen);
    if address.ends_with(":0") {
        return Err("http.listen has port 0: only the relay's log says which port it took".to_owned());
    }
    Ok(address)
}

/// The page `/status` of the relay there.
pub(super) async fn of_relay(http: &Http, address: &str) -> Result<status::Status, String> {
    let (code, body) = http::fetch(http, address, "/status")
        .await
        .map_err(|error| format!("no relay answers on http://{address}: {error}"))?;
    if code == 401 {
        return Err(format!(
            "the relay on http://{address} wants a token: set http.token_file as it is set there"
        ));
    }
    serde_json::from_str(&body)
        .map_err(|_| format!("http://{address}/status answers {code}, and not as a relay does"))
}

/// An address that is listened to everywhere is asked here.
fn reachable(listen: &str) -> String {
    match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), address.port()).to_string()
        }
        _ => listen.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_that_listens_everywhere_is_asked_here() {
        for (listen, asked) in [
            ("127.0.0.1:9465", "127.0.0.1:9465"),
            ("0.0.0.0:9465", "127.0.0.1:9465"),
            ("[::]:9465", "127.0.0.1:9465"),
            ("relay.internal:80", "relay.internal:80"),
        ] {
            assert_eq!(reachable(listen), asked);
        }
    }
}
