//! Decides about stored events, for `quarantine`, `scheduled` and `erase`.

pub(crate) mod arguments;
pub(crate) mod backlogs;
pub(crate) mod named;
pub(crate) mod remap;
pub(crate) mod report;
pub(crate) mod requests;
pub(crate) mod unread;
pub(crate) mod unread_report;

use postrider_config::Config;
use postrider_lookup::evidence::has_stored_events;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Filter, ParkedEvent};
use postrider_terminal::notice;
use postrider_terminal::table::{escape, or_dash};

use crate::connection::connect_to_relay;
use crate::selection;

/// Connects, and checks that `filter` can find the stored events that it names.
pub(crate) async fn connect_for(config: &Config, filter: &Filter, intent: Intent) -> anyhow::Result<Admin> {
    let admin = connect_to_relay(config, intent).await?;
    preflight::require_set_up(&admin).await?;
    for key in &filter.aggregates {
        if let Err(refusal) = selection::check_aggregates(config, std::slice::from_ref(key))
            // The lists print the name under which an event is stored, and that name finds it.
            && !has_stored_events(&admin, &config.postgres.slot, key).await?
        {
            return Err(refusal.into());
        }
    }
    Ok(admin)
}

/// The number of full rows fetched per query.
pub(crate) const PAGE_ROWS: usize = 500;

pub(crate) fn notice_truncated(shown: u64) {
    let which = if shown == 1 {
        "this is the first event".to_owned()
    } else {
        format!("these are the first {shown} events")
    };
    notice(&format!("{which}; raise --limit to see more"));
}

/// Formats the aggregate in the syntax of `--aggregate`.
pub(crate) fn aggregate(event: &ParkedEvent) -> String {
    match (&event.aggregate_type, &event.aggregate_id) {
        (None, None) => "-".to_owned(),
        (kind, id) => escape(&format!("{}/{}", or_dash(kind.as_ref()), or_dash(id.as_ref()))),
    }
}
