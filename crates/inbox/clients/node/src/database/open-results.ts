/**
 * Deals with the queries of pg-cursor, pg-query-stream and pg-copy-streams, which stay open until the application has
 * finished them. Every later statement on their connection waits for that.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Client } from 'pg';

/** How often in a row, and at what interval, a result must be found unused. A late task may still be reading it. */
const LOOKS = 20;
const PAUSE_MS = 10;

/** Whether the current query waits for the application to read or write, and not for the server. */
function awaitsApplication(client: Client): boolean {
  const query = Object(Object(client)._activeQuery);
  const cursor = query.cursor ?? query;
  // A cursor is also idle during its first read, but then it has a callback.
  if (cursor.state) return cursor.state === 'idle' && !cursor._cb;
  if (query.writable) return client.connection.stream.writableLength === 0;
  return query.readableLength > 0 || query._drained === false;
}

/** Waits while the open results make progress. Returns whether one remains that nobody continues. */
export async function isLeftOpen(client: Client, isGivenUp: () => boolean): Promise<boolean> {
  let looks = 0;
  while (openResults(client).length > 0 && !isGivenUp()) {
    if (looks === LOOKS) return true;
    const earlier = bytesMoved(client);
    await sleep(PAUSE_MS);
    looks = awaitsApplication(client) && bytesMoved(client) === earlier ? looks + 1 : 0;
  }
  return false;
}

/** Closes a connection at once, whatever is open on it. A pool drops it when it is released. */
export function destroy(client: Client): void {
  // The process ends if a lost connection, or a stream on it, has no listener.
  client.on('error', () => {});
  for (const result of openResults(client)) result.on?.('error', () => {});
  client.end().catch(() => {});
  client.connection.stream.destroy();
}

/** The cursors and streams that are running or queued. */
function openResults(client: Client): Partial<NodeJS.EventEmitter>[] {
  const { _activeQuery: active, _queryQueue: queued = [] } = Object(client);
  return [active, ...queued].filter((query) => query?.read || query?.write);
}

function bytesMoved(client: Client): number {
  const { bytesRead = 0, bytesWritten = 0 } = Object(client.connection.stream);
  return bytesRead + bytesWritten;
}
