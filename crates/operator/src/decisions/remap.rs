//! Rebuilds stored messages with this command's configuration, for `quarantine retry --remap`, `scheduled remap` and `doctor`.

use std::collections::{BTreeMap, VecDeque};
use std::slice::Chunks;

use postrider_config::{Config, build};
use postrider_lookup::events::mapper::RowMapper;
use postrider_lookup::events::stored::{StoredEvent, stored_events_at};
use postrider_lookup::events::{OutboxRow, outbox_rows_by_id, sizes_by_id};
use postrider_postgres::{Admin, RebuiltMessage, RelayTarget, marking};
use postrider_relay::quarantine::{AggregateHash, StoredMessage};
use postrider_relay::{Columns, EventRow, HeaderValue, Mapped, MappingSettings, Position, Role, Template};
use postrider_terminal::notice;
use postrider_terminal::progress::Progress;
use postrider_terminal::table::count;

use crate::listing::CONTENT_BYTES;

/// The most events whose outbox rows are read at once.
const BATCH: usize = 100;

/// The most lines of the summary. Routing keys can be as many as the events.
const SUMMARY_LINES: usize = 20;

/// The parts of an event that a quarantine row has in columns of their own.
const STORED_PARTS: [&str; 4] = ["id", "aggregate_type", "aggregate_id", "event_type"];

const NO_ROW: &str =
    "the outbox row is gone, and the route needs more than the event's id, aggregate and type";

const NOT_STORED: &str =
    "the event has been sent or stopped meanwhile, or the database's encoding lacks a character";

/// The error says why the stored message stays.
type Rebuilt = Result<RebuiltMessage, String>;

/// Rebuilds and stores the messages at these positions, prints a summary, and returns how many were stored.
pub(crate) async fn remap(admin: &Admin, config: &Config, positions: &[Position]) -> anyhow::Result<u64> {
    let mut progress = Progress::begin("messages rebuilt", positions.len() as u64);
    let (mut summary, mut stored) = (BTreeMap::<(&str, String), u64>::new(), 0);
    let mut rebuilder = Rebuilder::new(admin, config, positions).await?;
    while let Some(result) = rebuilder.next().await? {
        let line = match result {
            Ok(rebuilt) if rebuilt.store(admin, &config.postgres.slot).await? => {
                stored += 1;
                ("rebuilt", describe(&rebuilt))
            }
            Ok(_) => ("did not rebuild", NOT_STORED.to_owned()),
            Err(why) => ("did not rebuild", why),
        };
        *summary.entry(line).or_default() += 1;
        if summary.len() > SUMMARY_LINES {
            summary.pop_last();
        }
        progress.set_done(stored);
    }
    drop(progress);
    for ((verb, what), events) in &summary {
        notice(&format!("{verb} {}: {what}", count(*events, "event")));
    }
    Ok(stored)
}

/// Builds the messages that stored events would have now, one at a time.
pub(crate) struct Rebuilder<'a> {
    admin: &'a Admin,
    target: RelayTarget,
    columns: Columns,
    mapper: RowMapper,
    router: Option<RowMapper>,
    batches: Chunks<'a, Position>,
    /// The rest of the current batch, with the size of each event's outbox rows.
    events: VecDeque<(StoredEvent, usize)>,
    /// The outbox rows of the first `loaded` of those events.
    rows: Vec<OutboxRow>,
    loaded: usize,
}

impl<'a> Rebuilder<'a> {
    pub(crate) async fn new(
        admin: &'a Admin,
        config: &Config,
        positions: &'a [Position],
    ) -> anyhow::Result<Self> {
        let (target, settings) = (build::target(config)?, build::mapping(config));
        // The relay has accepted these events, so a status column that has changed since must not hide them.
        let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..settings.clone() });
        if config.outbox.marking().is_some() && !positions.is_empty() {
            mapper.set_key_columns(marking::key_columns(admin, &target).await?);
        }
        Ok(Self {
            admin,
            target,
            mapper,
            router: route_settings(&settings).map(RowMapper::new),
            columns: settings.columns,
            batches: positions.chunks(BATCH),
            events: VecDeque::new(),
            rows: Vec::new(),
            loaded: 0,
        })
    }

    /// Returns the message of the next event, or why it cannot be built.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Rebuilt>> {
        while self.events.is_empty() {
            let Some(batch) = self.batches.next() else { return Ok(None) };
            self.measure(batch).await?;
        }
        if self.loaded == 0 {
            self.load().await?;
        }
        self.loaded -= 1;
        let Some((stored, _)) = self.events.pop_front() else { return Ok(None) };
        Ok(Some(match from_outbox(&mut self.mapper, &stored, &self.rows)? {
            Some(result) => result,
            None => from_stored_parts(self.router.as_mut(), &self.target, &stored)?,
        }))
    }

    async fn measure(&mut self, batch: &[Position]) -> anyhow::Result<()> {
        let events = stored_events_at(self.admin, self.target.slot(), batch).await?;
        let ids = events.iter().filter_map(|stored| stored.outbox_id.clone()).collect();
        let sizes = sizes_by_id(self.admin, &self.target, &self.columns, ids).await?;
        for stored in events {
            let size = stored.outbox_id.as_ref().and_then(|id| sizes.get(id)).copied();
            self.events.push_back((stored, size.unwrap_or(0)));
        }
        Ok(())
    }

    /// Reads the outbox rows of as many events as fit into memory, and of at least one.
    async fn load(&mut self) -> anyhow::Result<()> {
        let mut bytes = 0;
        let fitting = self.events.iter().take_while(|(_, size)| {
            bytes += size;
            bytes <= CONTENT_BYTES
        });
        self.loaded = fitting.count().max(1);
        let ids =
            self.events.iter().take(self.loaded).filter_map(|(stored, _)| stored.outbox_id.clone()).collect();
        self.rows.clear();
        self.rows = outbox_rows_by_id(self.admin, &self.target, &self.columns, ids).await?;
        Ok(())
    }
}

fn describe(RebuiltMessage { message, is_route_only, .. }: &RebuiltMessage) -> String {
    let (exchange, key) = (message.exchange.as_deref(), message.routing_key.as_deref());
    let note = if *is_route_only { " (only the route, because the outbox row is gone)" } else { "" };
    format!("exchange {:?}, routing key {:?}{note}", exchange.unwrap_or_default(), key.unwrap_or_default())
}

/// Returns `None` if the outbox no longer has the event.
fn from_outbox(
    mapper: &mut RowMapper,
    stored: &StoredEvent,
    rows: &[OutboxRow],
) -> anyhow::Result<Option<Rebuilt>> {
    let mut results = Vec::new();
    for row in rows.iter().filter(|row| row.id.is_some() && row.id == stored.outbox_id) {
        let position = stored.event.position;
        let event_row = mapper.map(row, position, stored.committed_us.unwrap_or(0))?;
        let Some(EventRow { result, row_key, .. }) = event_row else { continue };
        let (aggregate, result) = match result {
            Ok(event) => (Some(AggregateHash::of(&event.aggregate)), to_stored(event, stored.is_replay)),
            Err(row) => (row.aggregate.as_ref().map(AggregateHash::of), Err(row.detail)),
        };
        let result =
            result.map(|message| RebuiltMessage { position, message, is_route_only: false, row_key });
        results.push((aggregate.zip(stored.aggregate).is_none_or(|(new, old)| new == old), result));
    }
    if results.is_empty() {
        return Ok(None);
    }
    // Several tables can use the same id.
    results.retain(|(is_same_aggregate, _)| *is_same_aggregate);
    Ok(Some(match (results.pop(), results.is_empty()) {
        (Some((_, result)), true) => result,
        (Some(_), false) => Err("several outbox rows have the same id and aggregate".to_owned()),
        (None, _) if stored.is_replay => {
            Err("a replay to another exchange or a queue keeps its destination".to_owned())
        }
        (None, _) => {
            Err("the outbox row now has another aggregate; discard the event and replay it".to_owned())
        }
    }))
}

fn to_stored(mapped: Mapped, is_replay: bool) -> Result<StoredMessage, String> {
    let convert = |message| {
        let mut stored = StoredMessage::from(&message);
        stored.headers.extend(is_replay.then(|| ("postrider_replay".into(), HeaderValue::Bool(true))));
        stored
    };
    let further =
        mapped.further.into_iter().rev().map(|result| result.map(convert).map_err(|row| row.detail));
    Ok(StoredMessage { further: further.collect::<Result<_, _>>()?, ..convert(mapped.message) })
}

/// Settings that compute only the route, from [`STORED_PARTS`]. Returns `None` if it depends on anything else.
fn route_settings(settings: &MappingSettings) -> Option<MappingSettings> {
    let MappingSettings { exchange, routing_key, columns, shape, .. } = settings;
    let plain = MappingSettings::default();
    let is_known = |template: &Template| template.check(STORED_PARTS).is_ok();
    let is_from_row = |role: Role| {
        !["", role.as_str()].contains(&&*columns.get(role).column) || columns.get(role).default.is_some()
    };
    let has_own_type = shape.event_type == plain.shape.event_type;
    let is_simple = [exchange, routing_key]
        .into_iter()
        .all(|template| is_known(template) && (has_own_type || !template.uses("event_type")))
        && !is_from_row(Role::Exchange)
        && !is_from_row(Role::RoutingKey)
        && settings.routes.is_empty()
        && settings.further.is_empty();
    is_simple.then(|| MappingSettings {
        tables: settings.tables.clone(),
        exchange: exchange.clone(),
        routing_key: routing_key.clone(),
        ..plain
    })
}

fn from_stored_parts(
    router: Option<&mut RowMapper>,
    target: &RelayTarget,
    stored: &StoredEvent,
) -> anyhow::Result<Rebuilt> {
    let event = &stored.event;
    let parts = [&stored.outbox_id, &event.aggregate_type, &event.aggregate_id, &event.event_type];
    let columns: Option<Vec<_>> =
        STORED_PARTS.into_iter().zip(parts).map(|(name, value)| Some((name, value.as_deref()?))).collect();
    let Some((router, mut columns)) =
        router.zip(columns).filter(|_| !stored.is_replay && !stored.has_more_messages)
    else {
        return Ok(Err(NO_ROW.to_owned()));
    };
    columns.push(("payload", ""));
    let row = router.map(&OutboxRow::of_texts(&target.tables()[0], &columns), event.position, 0)?;
    Ok(match row.map(|row| row.result) {
        Some(Ok(mapped)) => Ok(RebuiltMessage {
            position: event.position,
            message: StoredMessage::from(&mapped.message),
            is_route_only: true,
            row_key: None,
        }),
        Some(Err(row)) => Err(row.detail),
        None => Err(NO_ROW.to_owned()),
    })
}
