//! The application's own outbox table, with its variants and its marks.

use std::collections::HashMap;

use anyhow::{Result, ensure};

use super::Driver;
use crate::model::reference::{Mark, Model, Settings};
use crate::model::step::{Feature, RelayAction, RelayName, RowAction, Setup};
use crate::relay::Program;

pub(super) fn create(setup: &Setup) -> String {
    let time = match setup.one_of(Feature::TIMES) {
        Some(Feature::ZonelessTime) => "timestamp default (now() at time zone 'UTC')",
        Some(Feature::EpochTime) => "bigint default extract(epoch from now()) * 1000000",
        _ => "timestamptz default now()",
    };
    let key = match setup.one_of(Feature::KEYS) {
        Some(Feature::CompositeKey) => ", primary key (tenant, event_id)",
        Some(Feature::SerialKey) => ", primary key (number)",
        Some(Feature::NoKey) => "",
        _ => ", primary key (event_id)",
    };
    format!(
        "create table public.events (
           event_id text, customer text, kind text, body jsonb, extra jsonb, event_version integer default 1, live boolean,
           due timestamptz, created {time}, number bigint generated always as identity, tenant integer default 7,
           sent_at timestamptz, sent boolean not null default false, status text default 'new' {key});
         {}",
        grants(setup)
    )
}

pub(super) const REPLACE_KEY: &str = "
    alter table public.events drop constraint events_pkey, add uid uuid default gen_random_uuid() primary key;
    alter table public.events rename number to former_number;
    alter table public.events add new_kind text;
    alter table public.events alter new_kind type text using kind;
    alter table public.events drop kind;
    alter table public.events rename new_kind to kind";

/// The statement of [`RowAction::Overwrite`] or [`RowAction::MoveOn`].
pub(super) fn update(action: RowAction, ids: &[String]) -> String {
    let set = if action == RowAction::MoveOn { "status = 'done'" } else { "body = jsonb_build_array(body)" };
    format!("update public.events set {set} where event_id in ('{}')", ids.join("', '"))
}

pub(super) fn grants(setup: &Setup) -> String {
    format!(
        "grant {} on public.events to postrider_relay;
         grant select, delete on public.events to postrider_operator;
         grant select, insert, delete on public.events to postrider_writer",
        relay_privileges(setup)
    )
}

pub(super) fn relay_privileges(setup: &Setup) -> &'static str {
    match setup.mark() {
        None => "select",
        Some(Feature::MarkByDeleting) => "select, update, delete",
        Some(_) => "select, update",
    }
}

pub(super) fn mapping(setup: &Setup) -> [(&'static str, &'static str); 8] {
    let time = if setup.has(Feature::EpochTime) { "created::epoch_us" } else { "created" };
    [
        ("outbox.table", "public.events"),
        ("outbox.id", "event_id"),
        ("outbox.event_type", "kind"),
        ("outbox.payload", "body"),
        ("outbox.headers", "extra"),
        ("outbox.due", "due"),
        ("outbox.occurred_at", if setup.has(Feature::NoTime) { "" } else { time }),
        ("outbox.defaults", "aggregate_type=order"),
    ]
}

/// Adds the filter, and for the first relay the mark.
pub(super) fn with_settings(program: Program, settings: Settings, name: RelayName) -> Program {
    let program = program.set("outbox.only", if settings.filters { "live=true" } else { "" });
    match settings.mark.filter(|_| name == RelayName::First) {
        None => program,
        Some(Feature::MarkTime) => program.set("outbox.published_at", "sent_at"),
        Some(Feature::MarkFlag) => {
            program.set("outbox.published_at", "sent").set("outbox.published_also", "sent_at=now()")
        }
        Some(Feature::MarkStatus) => program
            .set("outbox.published_at", "status")
            .set("outbox.published_value", "sent")
            .set("outbox.unpublished_values", "new"),
        Some(_) => program.set("outbox.delete_published", "true"),
    }
}

impl Driver<'_> {
    /// Restarts the relays with the settings that the model now has.
    pub(super) async fn change_settings(&mut self, model: &Model) -> Result<()> {
        for &name in self.setup.relays() {
            self.change_relay(RelayAction::Stop, name, model).await?;
            let program = &mut self.deployments[name as usize].program;
            *program = with_settings(program.clone(), model.settings, name);
            self.change_relay(RelayAction::Start, name, model).await?;
        }
        Ok(())
    }

    /// Describes a row that has a mark which the model forbids, or lacks one that it requires.
    pub(super) async fn compare_marks(&self, model: &Model) -> Result<Option<String>> {
        if model.setup.mark().is_none() {
            return Ok(None);
        }
        let query = "select event_id, sent_at is not null or sent or status = 'sent', sent and sent_at is null from public.events";
        let rows = self.admin.query(query, &[]).await?;
        ensure!(!rows.iter().any(|row| row.get(2)), "a marked row lacks the time of outbox.published_also");
        let rows: HashMap<&str, bool> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        let receipts = "select coalesce(string_agg(row_key::text, ''), '') from postrider.receipt";
        let receipts: String = self.admin.query_one(receipts, &[]).await?.get(0);
        let is_caught_up = model.relay(RelayName::First).is_caught_up();
        Ok(model.events.iter().find_map(|(id, event)| {
            let problem = match (rows.get(self.ids.get(id)?.as_str()), event.mark) {
                (None, _) if event.has_row => "is deleted, although it must stay",
                (Some(true), Mark::Forbidden) => {
                    "is marked, although its content was neither delivered nor given up"
                }
                (Some(false), Mark::Required) => "is not marked, although it was delivered or given up",
                _ if is_caught_up && event.must_stay() && receipts.contains(self.ids.get(id)?) => {
                    "keeps a receipt that cannot be applied"
                }
                _ => return None,
            };
            Some(format!("the row of {id} {problem}"))
        }))
    }
}
