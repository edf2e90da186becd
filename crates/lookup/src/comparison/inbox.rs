//! Finds the consumer's inbox, and decides which of its sources count.

use std::collections::HashMap;

use postrider_postgres::{Admin, Error, preflight};
use postrider_terminal::table::quoted_list;

use super::doubts::{is_uuid, refusal};
use super::subject::Subject;
use crate::inbox::{InboxLookup, InboxSources, InboxState, InboxTrace, inbox_sources, unknown_consumer};

/// The inbox's records by message id.
pub(crate) type Traces = HashMap<String, InboxTrace>;

/// One consumer's part of an inbox.
pub struct Inbox<'a> {
    /// The rows of the consumer's sources, or of `--source`.
    pub lookup: InboxLookup<'a>,
    /// The rows of the sources that only `discard --remember` has named. Such a source may be mistyped or belong to another
    /// sender, so its records count only for a UUID, which no other event can have.
    strays: Option<InboxLookup<'a>>,
}

impl<'a> Inbox<'a> {
    /// Fails if the database has no inbox, or if an option names a consumer or a source that the inbox does not know.
    pub async fn open(admin: &'a Admin, subject: &Subject<'a>) -> anyhow::Result<Self> {
        if !preflight::has_inbox(admin).await? {
            let fix = match subject.section {
                Some(_) => "check inbox in the consumer's section, and run postrider consumers apply",
                None => "give the consumer's database with --inbox-url",
            };
            return Err(refusal(&format!("the database has no inbox; {fix}")).into());
        }
        let InboxSources { received, only_remembered } = inbox_sources(admin, subject.name).await?;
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
    pub async fn traces(&self, mut ids: Vec<&str>) -> Result<Traces, Error> {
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
