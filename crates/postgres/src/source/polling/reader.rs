//! Reads captured rows in pages and encodes them as the frames that a replication slot would send.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_relay::{FollowedTable, Frame, Lsn};
use tokio::sync::{mpsc, watch};
use tokio_postgres::Row;

use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::own_tables::blame_own_tables;
use crate::source::backfill::frames;
use crate::source::large_row::LargeRow;
use crate::source::polling::large_record::LargeRecord;
use crate::source::polling::lease::Lease;
use crate::source::polling::rounds::Horizon;
use crate::source::polling::trigger_versions::TriggerVersions;
use crate::sql::pieces::pieces;

/// The limits of a page. At most two pages are in memory: one being consumed and one read ahead. A row that
/// exceeds a page ends it, and is read in pieces.
const PAGE_ROWS: u32 = 1000;
const PAGE_BYTES: u32 = 2 << 20;
const READ_EVENTS: &str = "read the captured events";
/// Long enough for one row of the maximum size. The rounds notice an unresponsive server much earlier.
const PAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// The table number of `postrider.command`.
const COMMAND_TABLE: u32 = 0;

pub(super) struct Reader {
    lease: Lease,
    tables: Vec<FollowedTable>,
    /// The highest number to read.
    limit: i64,
    /// If present, reading ends once a trigger has changed.
    triggers: Option<TriggerVersions>,
    /// The columns of the last Relation message of each table.
    layouts: HashMap<u32, Layout>,
    row_bytes_max: usize,
}

struct Layout {
    /// The value of `captured.columns`.
    text: String,
    /// The indexes of generated columns, which a slot would not send.
    omitted: Vec<usize>,
    /// The number of the other columns.
    width: usize,
}

impl Layout {
    /// Encodes the text form of a row as an Insert message.
    fn insert(&self, table: u32, record: &[u8]) -> Frame {
        let mut message = frames::Insert::new(table, self.width, record.len());
        let (mut fields, mut index) = (Fields::of(record), 0);
        while !fields.is_done {
            if self.omitted.contains(&index) {
                fields.read(&mut Vec::new());
            } else {
                message.push(|out| fields.read(out));
            }
            index += 1;
        }
        message.finish()
    }
}

impl Reader {
    pub(super) fn new(
        lease: Lease,
        tables: Vec<FollowedTable>,
        end: Option<Lsn>,
        triggers: Option<TriggerVersions>,
        row_bytes_max: usize,
    ) -> Self {
        let limit = end.map_or(i64::MAX, |Lsn(end)| end.cast_signed() - 1);
        Self { lease, tables, limit, triggers, layouts: HashMap::new(), row_bytes_max }
    }

    /// Reads until an error occurs, a trigger has changed or the task is aborted. A changed trigger closes `pages`.
    pub(super) async fn run(
        mut self,
        mut horizon: watch::Receiver<Horizon>,
        pages: mpsc::Sender<Vec<Frame>>,
    ) -> Result<(), Error> {
        let (mut last, limit) = (self.lease.confirmed - 1, self.limit);
        while let Ok(permit) = pages.reserve().await {
            let safe = |horizon: &Horizon| horizon.safe.min(limit);
            let Ok(safe) = horizon.wait_for(|now| safe(now) > last).await.map(|now| safe(&now)) else {
                break;
            };
            let Lease { admin, arguments, .. } = &self.lease;
            let are_current = self.triggers.as_ref().map_or("true", |triggers| &triggers.are_current);
            let sql = format!(
                "select seq, outbox, at, columns, length(cells) as bytes,
                   case when length(cells) <= {PAGE_BYTES} then cells end as cells, {are_current} as are_current
                 from postrider.read_captured({arguments}, {last}, {safe}, {PAGE_ROWS}, {PAGE_BYTES})"
            );
            let query = admin.query_within(READ_EVENTS, Operation::Poll, PAGE_TIMEOUT, &sql, &[]);
            let rows = match query.await {
                Ok(rows) => rows,
                Err(error) => return Err(blame_own_tables(admin, error).await),
            };
            if rows.first().is_some_and(|row| !row.get::<_, bool>("are_current")) {
                break;
            }
            last = rows.last().map_or(safe, |row| row.get("seq"));
            permit.send(self.encode(&rows).await?);
        }
        // If the rounds have ended, their result says why.
        drop(pages);
        std::future::pending().await
    }

    async fn encode(&mut self, rows: &[Row]) -> Result<Vec<Frame>, Error> {
        let mut page = Vec::with_capacity(3 * rows.len() + 1);
        let mut columns = "";
        for row in rows {
            let commit_lsn = Lsn(row.get::<_, i64>("seq").cast_unsigned());
            let table = row.get::<_, i32>("outbox").cast_unsigned();
            let committed = row.get::<_, SystemTime>("at").duration_since(UNIX_EPOCH).unwrap_or_default();
            columns = row.get::<_, Option<&str>>("columns").unwrap_or(columns);

            let committed_us = committed.as_micros().try_into().unwrap_or(i64::MAX);
            page.push(Frame::Begin { commit_lsn, committed_us });
            if self.layouts.get(&table).is_none_or(|layout| layout.text != columns) {
                page.push(self.describe(table, columns)?);
            }
            page.push(match row.get("cells") {
                Some(cells) => self.layouts[&table].insert(table, cells),
                None => self.read_large_row(table, row).await?,
            });
            page.push(Frame::Commit { commit_lsn, end_lsn: Lsn(commit_lsn.0 + 1) });
        }
        Ok(page)
    }

    async fn read_large_row(&self, table: u32, row: &Row) -> Result<Frame, Error> {
        let (Lease { admin, arguments, .. }, layout) = (&self.lease, &self.layouts[&table]);
        let (seq, bytes) = (row.get("seq"), row.get::<_, i32>("bytes").cast_unsigned());
        let statement = format!(
            "select {} from (select {} as record from postrider.captured
               where slot = (select slot from (values ({arguments})) lease (slot)) and seq = {seq} offset 0) c",
            pieces("record"),
            admin.0.encoding.captured_bytes()
        );
        let mut message = LargeRow::new(bytes as usize, self.row_bytes_max);
        message.begin_insert(table, layout.width);
        let mut record = LargeRecord::new(message, seq, &layout.omitted);
        let read = admin.0.client.for_each_row(&statement, &[], |row| record.read(row.get(0)));
        admin.with_timeout(READ_EVENTS, Operation::Poll, PAGE_TIMEOUT, read).await?;
        record.finish().ok_or_else(|| Error::outage(READ_EVENTS, "a row has been deleted"))
    }

    /// Records a table's new columns and returns their Relation message.
    fn describe(&mut self, table: u32, columns: &str) -> Result<Frame, Error> {
        let mut buffer = Vec::new();
        let mut names: Vec<&[u8]> = match self.tables.iter().find(|followed| followed.oid == table) {
            Some(followed) => vec![followed.name.schema.as_bytes(), followed.name.name.as_bytes()],
            None if table == COMMAND_TABLE => vec![b"postrider", b"command"],
            None => {
                return Err(Error::Outage("a table has a new trigger, which requires a new session".into()));
            }
        };
        let (mut types, mut omitted) = (Vec::new(), Vec::new());
        for (index, column) in
            row_fields(columns.as_bytes(), &mut buffer).as_chunks::<2>().0.iter().enumerate()
        {
            match column[1].and_then(|oid| str::from_utf8(oid).ok()?.parse().ok()) {
                None | Some(0) => omitted.push(index),
                Some(type_id) => {
                    names.push(column[0].unwrap_or_default());
                    types.push(type_id);
                }
            }
        }
        self.layouts.insert(table, Layout { text: columns.to_owned(), omitted, width: types.len() });
        Ok(frames::relation(table, &names, &types))
    }
}

/// Parses the text form of a row, such as `(a,"b ""c""",)` (PostgreSQL manual, "Composite Type Input and Output Syntax").
struct Fields<'a> {
    rest: &'a [u8],
    /// The last field has been read.
    is_done: bool,
}

impl<'a> Fields<'a> {
    fn of(record: &'a [u8]) -> Self {
        Self { rest: record.get(1..record.len().saturating_sub(1)).unwrap_or_default(), is_done: false }
    }

    /// Appends the unescaped bytes of the next field to `out`. Returns false for NULL, which is an empty field without quotes.
    fn read(&mut self, out: &mut Vec<u8>) -> bool {
        let (start, mut in_quotes, mut was_quoted) = (out.len(), false, false);
        loop {
            let is_special = |&byte: &u8| byte == b'"' || byte == b'\\' || (byte == b',' && !in_quotes);
            let (plain, tail) =
                self.rest.split_at(self.rest.iter().position(is_special).unwrap_or(self.rest.len()));
            out.extend_from_slice(plain);
            self.rest = match (tail, in_quotes) {
                ([b'\\', byte, tail @ ..], _) | ([b'"', byte @ b'"', tail @ ..], true) => {
                    out.push(*byte);
                    tail
                }
                ([b'"', tail @ ..], _) => {
                    (in_quotes, was_quoted) = (!in_quotes, true);
                    tail
                }
                _ => {
                    let next = tail.strip_prefix(b",");
                    (self.rest, self.is_done) = (next.unwrap_or_default(), next.is_none());
                    return was_quoted || out.len() > start;
                }
            };
        }
    }
}

/// Splits the text form of a row into its fields. `buffer` receives their bytes.
pub(crate) fn row_fields<'a>(record: &[u8], buffer: &'a mut Vec<u8>) -> Vec<Option<&'a [u8]>> {
    let (mut fields, mut ranges) = (Fields::of(record), Vec::new());
    while !fields.is_done {
        let start = buffer.len();
        ranges.push(fields.read(buffer).then_some(start..buffer.len()));
    }
    ranges.into_iter().map(|range| range.map(|range| &buffer[range])).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn null_differs_from_the_empty_string() {
        let expected: [Option<&[u8]>; 5] = [None, Some(b""), Some(b"1"), Some(br#"{"a":"\n,"}"#), None];
        assert_eq!(row_fields(br#"(,"",1,"{""a"":""\\n,""}",)"#, &mut Vec::new()), expected);
    }

    proptest! {
        #[test]
        fn quoted_values_are_restored(values in prop::collection::vec(prop::option::of(r#"[a"\\,() é]{0,6}"#), 1..5)) {
            let quote = |value: &String| format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\"\""));
            let printed: Vec<_> = values.iter().map(|value| value.as_ref().map_or_default(quote)).collect();
            let expected: Vec<_> = values.iter().map(|value| value.as_ref().map(String::as_bytes)).collect();
            assert_eq!(row_fields(format!("({})", printed.join(",")).as_bytes(), &mut Vec::new()), expected);
        }

        #[test]
        fn malformed_input_yields_some_fields(text in r#"[a"\\,()]{0,8}"#) {
            assert!(!row_fields(text.as_bytes(), &mut Vec::new()).is_empty());
        }
    }
}
