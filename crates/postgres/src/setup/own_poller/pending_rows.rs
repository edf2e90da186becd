//! Looks up the outbox rows of the events that a stopped relay has not acknowledged.

use std::collections::BTreeMap;

use postrider_relay::{
    Extra, ExtraPlace, Frame, Item, Mapper, MappingSettings, Position, RowKey, filter_matches,
};
use tokio_postgres::Row;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::marking::row::key::TableKey;
use crate::marking::row::mark::Mark;
use crate::outbox_table::Outbox;
use crate::preflight::inspect::Inspection;
use crate::preflight::relay_row;
use crate::source;
use crate::source::backfill::frames;
use crate::source::polling::reader::row_fields;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

pub(super) const WHAT: &str = "compare the pending events with the outbox";

/// The most changes to examine.
pub(super) const CHANGES_MAX: u32 = 30_000;
/// Larger rows are not examined.
const ROW_BYTES_MAX: u32 = 16 << 20;

/// A query for the slot's first messages, which consumes nothing. After a crash, the slot is behind the stored position, so
/// not each of them `is_pending`.
pub(super) fn decoded_changes(target: &RelayTarget) -> String {
    format!(
        "select c.data, (c.lsn < (select {} from postrider.relay r where r.slot = {slot})) is not true as is_pending
         from pg_logical_slot_peek_binary_changes({slot}, null, {CHANGES_MAX}, 'proto_version', '1', 'publication_names', {}) c",
        relay_row::limit(),
        literal(&double_quoted(target.publication())),
        slot = literal(target.slot())
    )
}

/// Whether the row of one of the first pending events exists and is marked. A mark that has moved its row to another partition
/// is a pending insert too, so the filters that exclude it are applied.
pub(super) async fn has_marked_row(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<bool, Error> {
    let Some(marking) = target.marking.as_ref().filter(|marking| marking.column().is_some()) else {
        return Ok(false);
    };
    for outbox in source::outboxes(admin, target, &target.mapping).await? {
        let Some(key) = TableKey::find(admin, target, &outbox).await? else { continue };
        let keys = match inspection.poller() {
            Some(poller) => captured_keys(admin, target, &outbox, &key, poller.confirmed.0).await?,
            None => decoded_keys(admin, target, &key).await?,
        };
        let marked = format!(
            "select from {} where {} limit 1",
            key.join(admin, &outbox).await?,
            Mark::find(&outbox, marking)?.is_marked
        );
        if admin.exists(WHAT, Operation::Relay, &marked, &[&format!("[{}]", keys.join(","))]).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The keys of the table's rows in the unsent part of a backfill and in the slot.
async fn decoded_keys(admin: &Admin, target: &RelayTarget, key: &TableKey) -> Result<Vec<Box<str>>, Error> {
    let extra = |column: &str| Extra { column: column.into(), required: false, place: ExtraPlace::Template };
    let mut mapper = Mapper::new(MappingSettings {
        tables: vec![key.columns.relation.clone()],
        extras: target.filters_on_marks().map(|(column, _)| extra(column)).collect(),
        only: target.filters_on_marks().map(|(_, text)| text.into()).enumerate().collect(),
        ..MappingSettings::default()
    });
    mapper.set_key_columns(vec![key.columns.clone()]);
    let mut keys = Vec::new();
    let mut read = |message: &[u8]| {
        if let Ok(Item::Event(event)) = mapper.map_change(message, Position::default()) {
            keys.extend(event.row_key);
        }
    };
    let copies = format!(
        "select e.outbox, e.types, e.cells from postrider.existing e join postrider.relay r using (slot)
         where slot = {} and (e.number <= 0 or e.number > r.existing_sent)
           and (select sum(length(cell)) from unnest(e.cells) cell) <= {ROW_BYTES_MAX} order by e.number limit {CHANGES_MAX}",
        literal(target.slot())
    );
    for_each(admin, Operation::Backfill, &copies, |row| {
        if let Frame::Change(message) = frames::of_copy(&row) {
            read(&message);
        }
    })
    .await?;
    let changes = format!(
        "select data from ({}) c where is_pending and length(data) <= {ROW_BYTES_MAX} or get_byte(data, 0) = ascii('R')",
        decoded_changes(target)
    );
    for_each(admin, Operation::Replicate, &changes, |row| read(row.get("data"))).await?;
    Ok(keys)
}

/// The keys of the table's rows that the polling trigger has captured from the number `first` on.
async fn captured_keys(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    key: &TableKey,
    first: u64,
) -> Result<Vec<Box<str>>, Error> {
    let (slot, oid, mut keys) = (literal(target.slot()), outbox.oid, Vec::new());
    let captured = format!(
        "select columns, {} as cells from postrider.captured where slot = {slot} and seq >= {first}
           and octet_length(cells) <= {ROW_BYTES_MAX}
           and outbox in (select number from postrider.capture_triggers({slot}) where relation = {oid})
         order by seq limit {CHANGES_MAX}",
        admin.0.encoding.bytes("cells")
    );
    for_each(admin, Operation::Poll, &captured, |row| {
        let (mut names, mut cells) = (Vec::new(), Vec::new());
        // The name of each column is followed by its type.
        let names = row_fields(row.get::<_, &str>("columns").as_bytes(), &mut names).into_iter().step_by(2);
        let text = |bytes: Option<&[u8]>| Some(String::from_utf8_lossy(bytes?).into_owned());
        let mut values: BTreeMap<_, _> = names
            .zip(row_fields(row.get("cells"), &mut cells))
            .filter_map(|(name, cell)| Some((text(name)?, text(cell)?)))
            .collect();
        let is_selected = |column: &str| {
            let type_id = outbox.find_column(column).map_or(0, |column| column.type_id);
            let value = values.get(column).map(String::as_str);
            target
                .filters_on_marks()
                .any(|(other, text)| other == column && filter_matches(type_id, value, text))
        };
        if target.filters_on_marks().all(|(column, _)| is_selected(column)) {
            values.retain(|name, _| key.columns.key.contains(name));
            let row = RowKey { table: key.columns.table.clone(), oid, key: values, ..RowKey::default() };
            keys.push(serde_json::json!(row).to_string().into());
        }
    })
    .await?;
    Ok(keys)
}

async fn for_each(
    admin: &Admin,
    operation: Operation,
    query: &str,
    visit: impl FnMut(Row),
) -> Result<(), Error> {
    admin.with_timeout(WHAT, operation, QUERY_TIMEOUT, admin.0.client.for_each_row(query, &[], visit)).await
}
