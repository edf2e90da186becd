//! Finds the consumer's inbox, and decides which of its sources count.

use std::collections::HashMap;

use anyhow::anyhow;
use postrider_postgres::{Admin, Error, Server, preflight};
use postrider_service::config::ConfigError;

use super::doubts::{is_uuid, refusal};
use super::subject::Subject;
use crate::commands::inbox::{quoted_list, unknown_consumer};
use crate::commands::report_wait;
use crate::queries::{self, InboxLookup, InboxSources, InboxState, InboxTrace};

/// The inbox's records by message id.
pub(super) type Traces = HashMap<String, InboxTrace>;

pub(crate) struct Inbox<'a> {
    /// The rows of the consumer's sources, or of `--source`.
    pub(super) lookup: InboxLookup<'a>,
    /// The rows of the sources that only `discard --remember` has named. Such a source may be mistyped or belong to another
    /// sender, so its records count only for a UUID, which no other event can have.
    strays: Option<InboxLookup<'a>>,
}

/// `postgres.password_file` does not apply, because it holds the password for another server.
pub(super) async fn connect(url: &str) -> anyhow::Result<Admin> {
    let server = Server::parse(url).map_err(|error| ConfigError(format!("read --inbox-url: {error}")))?;
    let server = server.with_url_name("--inbox-url").without_deadlines(report_wait).allow_pooler();
    Admin::connect(&server).await.map_err(|error| match error {
        // The usual advice names the relay's settings and role.
        Error::Stop(problem) => anyhow!("{}; check --inbox-url", problem.what),
        other => other.into(),
    })
}

impl<'a> Inbox<'a> {
    pub(super) async fn open(admin: &'a Admin, subject: &Subject<'a>) -> anyhow::Result<Self> {
        if !preflight::has_inbox(admin).await? {
            let fix = match subject.section {
                Some(_) => "check inbox in the consumer's section, and run postrider consumers apply",
                None => "give the consumer's database with --inbox-url",
            };
            return Err(refusal(&format!("the database has no inbox; {fix}")).into());
        }
        let InboxSources { received, only_remembered } = queries::inbox_sources(admin, subject.name).await?;
        let mut own: Vec<_> = received.into_keys().collect();
        let mut strays: Vec<_> = only_remembered.into_iter().collect();
        if own.is_empty() {
            // All of the consumer's events may have been lost and given up.
            own.append(&mut strays);
        }
        // A described consumer may not have received anything yet. Whatever it is owed is then missing.
        let is_typed = subject.section.is_none();
        match &subject.source.map(str::to_owned) {
            _ if is_typed && own.is_empty() => {
                let unknown = unknown_consumer(admin, subject.name).await?;
                let why = format!(
                    "{unknown}; check --consumer and --inbox-url. If both are right, it has not received any event yet"
                );
                return Err(refusal(&why).into());
            }
            Some(source) if is_typed && !own.contains(source) && !strays.contains(source) => {
                let why = format!(
                    "the consumer has no message from the source {source:?}, only from {}; check --source. If it is right, \
                     the consumer has not received any event of that sender yet",
                    quoted_list(&own)
                );
                return Err(refusal(&why).into());
            }
            Some(source) => (own, strays) = (vec![source.clone()], Vec::new()),
            None => {}
        }
        let open = |sources| InboxLookup::open(admin, subject.name, sources);
        let strays = if strays.is_empty() { None } else { Some(open(strays).await?) };
        Ok(Self { lookup: open(own).await?, strays })
    }

    /// Returns the records of those message ids that the inbox has.
    pub(super) async fn traces(&self, mut ids: Vec<&str>) -> Result<Traces, Error> {
        let mut traces = self.lookup.traces(&ids).await?;
        if let Some(strays) = &self.strays {
            ids.retain(|id| {
                traces.get(*id).is_none_or(|trace| trace.state < InboxState::Completed) && is_uuid(id)
            });
            traces.extend(strays.traces(&ids).await?);
        }
        Ok(traces)
    }
}
