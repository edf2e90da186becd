//! Joins outbox rows with quarantine rows, and decides the state of each event.

use std::collections::BTreeMap;

use postrider_config::{Config, build};
use postrider_postgres::{Admin, RowState};
use postrider_relay::quarantine::AggregateHash;
use postrider_relay::{AggregateKey, EventRow, Mapped, MappingSettings, Position, UnmappableRow, rfc3339_us};

use super::{Event, REPLAY, State};
use crate::events::OutboxRow;
use crate::events::mapper::RowMapper;
use crate::events::stored::StoredEvent;
use crate::evidence::{FoundEvents, FoundRow, RowProof, has_stored_events};
use crate::routes::Route;

/// Maps each outbox row as it arrives, so that its payload need not be kept.
pub struct RowReader {
    mapper: RowMapper,
    unfiltered: RowMapper,
}

/// What the current configuration makes of an outbox row.
pub struct MappedRow {
    event: Event,
    aggregate: Option<AggregateKey>,
    due_us: Option<i64>,
}

impl RowReader {
    pub fn new(config: &Config) -> Self {
        let settings = build::mapping(config);
        let unfiltered = RowMapper::new(MappingSettings { only: Vec::new(), ..settings.clone() });
        Self { mapper: RowMapper::new(settings), unfiltered }
    }

    pub fn read(&mut self, row: &OutboxRow, now_us: i64) -> anyhow::Result<MappedRow> {
        let (event, is_filtered) = self.map(row, now_us)?;
        let (result, due_us) = event.map_or((None, None), |event| (Some(event.result), event.due_us));
        let (event, aggregate) = from_row(row, result, due_us, now_us);
        Ok(MappedRow { event: Event { is_filtered, ..event }, aggregate, due_us })
    }

    /// The body of the row's first message.
    pub fn body(&mut self, row: &OutboxRow, now_us: i64) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(self.map(row, now_us)?.0.and_then(|event| match event.result {
            Ok(mapped) => Some(mapped.message.body().to_vec()),
            Err(refused) => refused.message.body.map(Vec::from),
        }))
    }

    /// Returns the row's event, and whether `outbox.only` leaves it out.
    fn map(&mut self, row: &OutboxRow, now_us: i64) -> anyhow::Result<(Option<EventRow>, bool)> {
        let committed_us = row.time_us.unwrap_or(now_us).min(now_us);
        Ok(match self.mapper.map(row, Position::default(), committed_us)? {
            None => (self.unfiltered.map(row, Position::default(), committed_us)?, true),
            event => (event, false),
        })
    }
}

/// Returns the events in sending order, after those that only the quarantine table still has. `mapped` has one element
/// for each of the outbox rows.
pub async fn collect(
    admin: &Admin,
    config: &Config,
    found: &FoundEvents,
    mapped: Vec<MappedRow>,
) -> anyhow::Result<Vec<Event>> {
    let slot = &config.postgres.slot;
    let mut stored = BTreeMap::<Option<&str>, Vec<&StoredEvent>>::new();
    for row in found.stored.iter().filter(|row| !row.is_replay) {
        stored.entry(row.outbox_id.as_deref()).or_default().push(row);
    }
    let mut events = Vec::new();
    for (row, MappedRow { mut event, aggregate, due_us }) in found.rows.iter().zip(mapped) {
        // Several tables can use the same id, and a recovery can store an event again.
        let key = aggregate.as_ref().map(AggregateHash::of);
        let is_own = |other: &mut &StoredEvent| {
            other.aggregate.zip(key).is_none_or(|(other, key)| other == key)
                && is_version_of(other, row, &found.rows)
        };
        let candidates = stored.get_mut(&row.id.as_deref()).filter(|_| row.id.is_some());
        let own: Vec<_> = candidates.map_or_default(|rows| rows.extract_if(.., is_own).collect());
        if let Some(own) = own.last() {
            apply_stored(&mut event, own, found.now_us);
        } else if event.is_filtered && row.proof != RowProof::Marked {
            event.state = State::Filtered;
            "the row does not match outbox.only; if that column has changed since the insert, the event may have been sent".clone_into(&mut event.detail);
            event.next_step = Some(format!("to send it anyway: {REPLAY} --include-filtered"));
        } else {
            judge(&mut event, row, due_us, found.now_us, config);
            if let Some(aggregate) = aggregate.filter(|_| row.id.is_none() && event.state == State::Delivered)
                && has_stored_events(admin, slot, &aggregate).await?
            {
                event.state = State::Unknown;
                "the table has no id column, so this may be one of the aggregate's stored events"
                    .clone_into(&mut event.detail);
            }
        }
        events.push(event);
    }
    let is_undelivered =
        |row: &&StoredEvent| !RowState::parse(&row.event.state).is_some_and(RowState::is_final);
    let mut rest: Vec<_> = stored.into_values().flatten().collect();
    rest.extend(found.stored.iter().filter(|row| row.is_replay).filter(is_undelivered));
    rest.sort_by_key(|row| row.event.position);
    for row in rest {
        let mut event = Event::default();
        apply_stored(&mut event, row, found.now_us);
        let at = events.iter().rposition(|other: &Event| other.time <= event.time).map_or(0, |at| at + 1);
        events.insert(at, event);
    }
    Ok(events)
}

/// Returns false if `stored` is a scheduled event that was written by another outbox row with the same id. A stored
/// event belongs to the last row that was inserted at or before its commit time.
fn is_version_of(stored: &StoredEvent, row: &FoundRow, rows: &[FoundRow]) -> bool {
    let Some((inserted_us, stored_us)) = row.inserted_us.zip(stored.due_us.and(stored.committed_us)) else {
        return true;
    };
    let is_next_version = |other: &FoundRow| {
        other.id == row.id && other.inserted_us.is_some_and(|us| inserted_us < us && us <= stored_us)
    };
    inserted_us <= stored_us && !rows.iter().any(is_next_version)
}

/// Describes the messages that the row becomes with the current configuration.
fn from_row(
    row: &OutboxRow,
    result: Option<Result<Mapped, UnmappableRow>>,
    due_us: Option<i64>,
    now_us: i64,
) -> (Event, Option<AggregateKey>) {
    let mut event =
        Event { id: row.id.clone(), in_outbox: true, place: row.place.clone(), ..Event::default() };
    event.time = if_passed(due_us, now_us).or_else(|| row.time_us.and_then(rfc3339_us));
    event.time_us = due_us.max(row.time_us);
    event.due_at = due_us.map(due_at);
    let aggregate = match result {
        Some(Ok(mapped)) => {
            let message = &mapped.message;
            event.message_id = Some(message.message_id().to_owned());
            event.event_type = Some(message.event_type().to_owned());
            let messages = std::iter::once(message).chain(mapped.further.iter().rev().flatten());
            event.routes = messages.map(Route::of).collect();
            Some(mapped.aggregate)
        }
        Some(Err(refused)) => {
            event.message_id = refused.message.message_id.map(String::from);
            event.event_type = refused.message.event_type.map(String::from);
            (event.reason, event.detail) = (Some(refused.reason.as_str().to_owned()), refused.detail);
            refused.aggregate
        }
        None => None,
    };
    event.message_id.take_if(|_| row.id.is_none());
    (event.aggregate_type, event.aggregate_id) = aggregate
        .as_ref()
        .map(AggregateKey::parts)
        .map(|(kind, id)| (kind.to_owned(), id.to_owned()))
        .unzip();
    (event, aggregate)
}

/// Formats a due time unless it is in the future.
fn if_passed(due_us: Option<i64>, now_us: i64) -> Option<String> {
    due_us.filter(|due_us| *due_us <= now_us).and_then(rfc3339_us)
}

fn due_at(due_us: i64) -> String {
    rfc3339_us(due_us).unwrap_or_else(|| "infinity".to_owned())
}

/// Decides the state of an event that has no quarantine row.
fn judge(event: &mut Event, row: &FoundRow, due_us: Option<i64>, now_us: i64, config: &Config) {
    let replay = event.id.is_some().then(|| format!("if a consumer lacks it: {REPLAY}"));
    let is_cancelled = row.is_cancelled_before(due_us);
    let has_filter = !config.outbox.only.is_empty();
    let is_early = due_us.is_some_and(|due_us| due_us > now_us);
    let fix = |mut steps: Vec<String>| {
        config.recover.adapt_fix(&mut steps);
        steps.join("; ")
    };
    let (state, detail, next_step) = match &row.proof {
        // `postrider.cancellation` stores the time at which `cancel` was called. The transaction may have committed
        // later.
        RowProof::Passed | RowProof::Marked | RowProof::Unmarked if is_cancelled && !is_early => (
            State::Unknown,
            "cancel was called before it was due, but the relay has no record of having stopped it; it was sent if that \
             transaction committed after the due time"
                .to_owned(),
            None,
        ),
        _ if is_cancelled => (State::Cancelled, "it was cancelled before it was due".to_owned(), None),
        RowProof::Unusable(problem) => {
            let cure = Some(fix(problem.cure.clone())).filter(|cure| !cure.is_empty());
            (State::Unknown, problem.what.clone(), cure.or_else(|| Some("postrider doctor".to_owned())))
        }
        RowProof::Gap(gap) => (
            State::Unknown,
            format!("it may be in a gap, because {gap}"),
            Some(fix(vec!["postrider recover".to_owned()])),
        ),
        RowProof::Skipped => (
            State::Unknown,
            "the row may be older than the relay, or in a range that an operator has skipped".to_owned(),
            replay,
        ),
        RowProof::Unmarked => (
            State::Unknown,
            "the row is not marked as published, and the relay has no record of having sent it".to_owned(),
            replay,
        ),
        RowProof::NotPassed if is_early => {
            (State::Scheduled, "it is not due yet, and the relay has not stored it yet".to_owned(), None)
        }
        RowProof::NotPassed if event.reason.is_some() => {
            (State::Pending, format!("it will be quarantined, because {}", event.detail), None)
        }
        RowProof::NotPassed => (State::Pending, "the relay has not acknowledged it yet".to_owned(), None),
        RowProof::Passed if is_early => {
            (State::Unknown, "it is not due yet, but the relay no longer stores it".to_owned(), replay)
        }
        RowProof::Passed if has_filter && row.may_have_changed => (
            State::Unknown,
            "the row may have been updated, and it was sent only if it matched outbox.only when it was inserted".to_owned(),
            replay,
        ),
        RowProof::Passed | RowProof::Marked => {
            event.reason = None;
            let mut detail = if row.proof == RowProof::Marked {
                "its row is recorded as published"
            } else if has_filter {
                "the relay has moved past it and recorded no failure, but has not sent it if an update of the last few \
                 seconds has made it match outbox.only"
            } else {
                "the relay has moved past it and recorded no failure"
            }
            .to_owned();
            if config.quarantine.unrouted.discards() {
                detail += "; RabbitMQ has dropped it if no queue was bound (quarantine.unrouted)";
            } else if event.routes.iter().any(|route| config.rabbitmq.is_optional(&route.routing_key)) {
                detail += "; RabbitMQ has dropped it if no queue was bound (rabbitmq.optional_keys)";
            }
            let age_us = row.time_us.map(|time_us| u128::try_from(now_us - time_us).unwrap_or(0));
            let is_old = config.quarantine.retention.zip(age_us).is_some_and(|(kept, age_us)| age_us > kept.as_micros());
            if is_old && row.id.is_none()
            {
                detail += "; it may also have been discarded more than quarantine.retention_days ago";
            }
            (State::Delivered, detail, None)
        }
    };
    (event.state, event.detail, event.next_step) = (state, detail, next_step);
}

/// Takes the state and the message from a quarantine row.
fn apply_stored(event: &mut Event, stored: &StoredEvent, now_us: i64) {
    let row = &stored.event;
    let by = row.changed_by.as_ref().map_or_else(String::new, |role| format!(" by {role}"));
    let at = row.changed_at.get(..19).unwrap_or_default();
    let state = RowState::parse(&row.state);
    (event.state, event.detail) = match state {
        Some(RowState::Parked) => (State::Quarantined, format!("{}: {}", row.reason, row.detail)),
        Some(RowState::Released) => (State::Quarantined, "it is being retried".to_owned()),
        Some(RowState::Waiting) if stored.cause.as_deref() == Some("rejecting_route") => (
            State::Waiting,
            "it waits in the database because RabbitMQ rejects its aggregate's events".to_owned(),
        ),
        Some(RowState::Waiting) => {
            (State::Waiting, "it waits in the database behind other events".to_owned())
        }
        Some(RowState::Scheduled) => {
            (State::Scheduled, format!("it is due at {}", due_at(stored.due_us.unwrap_or(i64::MAX))))
        }
        Some(RowState::Cancelled) if row.changed_by.is_some() && !stored.is_erased => {
            (State::Cancelled, format!("it was cancelled{by} at {at}Z"))
        }
        // A restart or a recovery can read an event that was already sent.
        Some(RowState::Cancelled) if stored.is_cancelled_late && !stored.is_replay => (
            State::Unknown,
            "it was cancelled after its due time; it will not be sent from now on, but may have been sent before".to_owned(),
        ),
        Some(RowState::Cancelled) => (State::Cancelled, "it was cancelled before it was due".to_owned()),
        Some(RowState::Delivered) if stored.is_erased => {
            (State::Delivered, format!("it was delivered, and erased{by} at {at}Z"))
        }
        Some(RowState::Delivered) => {
            (State::Delivered, format!("RabbitMQ confirmed it at {at}Z, after a retry"))
        }
        Some(RowState::Discarded) if stored.is_erased => {
            (State::Discarded, format!("it was erased{by} at {at}Z"))
        }
        Some(RowState::Discarded) => (State::Discarded, format!("it was discarded{by} at {at}Z")),
        None => (State::Unknown, format!("its quarantine row has the state {:?}", row.state)),
    };
    event.reason = (state == Some(RowState::Parked)).then(|| row.reason.clone());
    (event.position, event.stored_at) = (Some(row.position.to_string()), Some(row.position));
    (event.id, event.replay) = (stored.outbox_id.clone(), stored.is_replay);
    event.message_id = row.message_id.clone().or(event.message_id.take());
    event.due_at = stored.due_us.map(due_at).or(event.due_at.take());
    if !event.in_outbox {
        (event.aggregate_type, event.aggregate_id) = (row.aggregate_type.clone(), row.aggregate_id.clone());
        event.event_type.clone_from(&row.event_type);
        event.time = if_passed(stored.due_us, now_us).or_else(|| Some(row.committed_at.clone()));
    }
    let Some((exchange, key)) = row.exchange.as_ref().zip(row.routing_key.as_ref()) else { return };
    match event.routes.iter().position(|route| (&route.exchange, &route.routing_key) == (exchange, key)) {
        // The messages before the stored one have been delivered.
        Some(at) if event.state != State::Delivered => drop(event.routes.drain(..at)),
        Some(_) => {}
        None => {
            event.new_route = event.routes.first().map(Route::describe);
            event.routes = vec![Route::new(exchange, key)];
        }
    }
}
