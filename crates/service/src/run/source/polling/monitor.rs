//! Checks the triggers of a polling session periodically, records gaps, and measures the backlog.

use postrider_postgres::preflight::tables::Unlisted;
use postrider_postgres::{Admin, Error, Inspection, preflight};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Settings;
use crate::health::{Pending, Source};
use crate::run::reuse_or_connect;
use crate::run::source::{log_new_warnings, warnings};

/// A single slow check does not end the session, because that would cause duplicates.
const FAILURES_MAX: u32 = 3;

/// Checks once.
pub(super) async fn check(settings: &Settings, admin: &Admin) -> Result<Box<Inspection>, Error> {
    let inspection = preflight::check_polling(admin, &settings.target, true).await?;
    let pending = inspection.poller().map(|poller| Pending {
        events: poller.pending_events,
        oldest_seconds: poller.oldest_pending_seconds,
    });
    settings.health_state.set_source(Source::Polling(pending));
    Ok(Box::new(inspection))
}

/// Stores each result in `latest`. Returns when a recovery is due. Fails when a problem ends the session, or when
/// `superseded` reports that another host was promoted.
pub(super) async fn run(
    settings: Settings,
    superseded: impl Future<Output = String>,
    latest: watch::Sender<Box<Inspection>>,
) -> Result<(), Error> {
    tokio::select! {
        why = superseded => Err(Error::Outage(why.into())),
        result = check_periodically(&settings, &latest) => result,
    }
}

async fn check_periodically(
    settings: &Settings,
    latest: &watch::Sender<Box<Inspection>>,
) -> Result<(), Error> {
    let (mut connection, mut failures, mut logged) = (None, 0, Vec::new());
    let unlisted = Unlisted::of(&latest.borrow(), &settings.listed);
    loop {
        if unlisted.is_outdated(&latest.borrow(), &settings.listed) {
            return Err(Error::Outage(
                "init has changed the route of a table, which requires a new session".into(),
            ));
        }
        log_new_warnings(&mut logged, warnings(&latest.borrow(), &settings.target));
        sleep(settings.check_every).await;
        let result = async {
            let admin = reuse_or_connect(connection.take(), &settings.server).await?;
            match check(settings, &admin).await {
                Ok(inspection) => latest.send_replace(inspection),
                Err(error) => return Err(preflight::blame_own_tables(&admin, error).await),
            };
            Ok(admin)
        };
        match result.await {
            Ok(_) if settings.due_repair(&latest.borrow()).is_some() => return Ok(()),
            Ok(admin) => (connection, failures) = (Some(admin), 0),
            Err(Error::Outage(_)) if failures + 1 < FAILURES_MAX => failures += 1,
            Err(error) => return Err(error),
        }
    }
}
