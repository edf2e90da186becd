//! Reads a message of the stream that is too large to hold, and replaces its largest values with descriptions.

use std::io;

use bytes::{BufMut as _, Bytes};
use postrider_relay::{Omitted, ValuePlace};
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

use crate::source::large_row::LargeRow;

/// The header of `XLogData`, and the type of the pgoutput message in it.
const ENVELOPE_BYTES: usize = 26;
/// A logical message with a longer prefix is not an event, so the rest of its prefix is dropped.
const PREFIX_BYTES_MAX: usize = 64 << 10;

/// Reads the body of a `CopyData` message of `length` bytes. In the block of a streamed transaction, a change `has_xid`.
pub(super) async fn read_oversized(
    socket: impl AsyncBufRead + Unpin,
    length: usize,
    has_xid: bool,
    bytes_max: usize,
) -> io::Result<Bytes> {
    let (mut socket, mut row) = (socket.take(length as u64), LargeRow::new(0, bytes_max));
    read(&mut socket, ENVELOPE_BYTES + if has_xid { 4 } else { 0 }, |piece| row.out.put_slice(piece)).await?;
    match row.out[ENVELOPE_BYTES - 1] {
        b'I' | b'U' | b'D' => {
            row.out.put_u32(socket.read_u32().await?);
            while socket.limit() > 0 {
                read_tuple(&mut socket, &mut row).await?;
            }
        }
        b'M' => read_logical_message(&mut socket, &mut row.out).await?,
        _ => drop(socket.read_to_end(&mut row.out).await?),
    }
    Ok(row.finish())
}

async fn read_tuple(socket: &mut (impl AsyncBufRead + Unpin), row: &mut LargeRow) -> io::Result<()> {
    let (kind, cells) = (socket.read_u8().await?, socket.read_u16().await?);
    row.out.put_u8(kind);
    row.out.put_u16(cells);
    for _ in 0..cells {
        let kind = socket.read_u8().await?;
        if kind != b't' {
            row.push_empty(kind);
            continue;
        }
        let length = socket.read_u32().await? as usize;
        let (is_kept, mut hash) = (row.begin_value(length), Context::new(&SHA256));
        if is_kept {
            row.out.reserve(length + PREFIX_BYTES_MAX);
        }
        read(socket, length, |piece| {
            row.append(piece);
            hash.update(if is_kept { &[] } else { piece });
        })
        .await?;
        row.end_value(|| ValuePlace::Outbox { sha256: hex::encode(hash.finish()) });
    }
    Ok(())
}

async fn read_logical_message(socket: &mut (impl AsyncBufRead + Unpin), out: &mut Vec<u8>) -> io::Result<()> {
    out.put_u8(socket.read_u8().await? | Omitted::MESSAGE_FLAG);
    out.put_u64(socket.read_u64().await?);
    let (start, mut part) = (out.len(), Vec::new());
    while part.last() != Some(&0) {
        part.clear();
        if (&mut *socket).take(PREFIX_BYTES_MAX as u64).read_until(0, &mut part).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if out.len() == start {
            out.extend(part.strip_suffix(&[0]).unwrap_or(&part));
        }
    }
    out.put_u8(0);
    let bytes = socket.read_u32().await? as usize;
    Omitted { cell: 0, bytes, place: ValuePlace::Wal }.encode(out);
    read(socket, bytes, |_| {}).await
}

/// Passes the next `length` bytes to `visit`.
async fn read(
    socket: &mut (impl AsyncBufRead + Unpin),
    mut length: usize,
    mut visit: impl FnMut(&[u8]),
) -> io::Result<()> {
    while length > 0 {
        let buffer = socket.fill_buf().await?;
        let count = buffer.len().min(length);
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        visit(&buffer[..count]);
        socket.consume(count);
        length -= count;
    }
    Ok(())
}
