/** One running transaction, as the watchdog sees it. */

import { randomInt } from 'node:crypto';
import type { Client } from 'pg';
import type { Queryable } from './database';

/** The library has stopped waiting for the database. This is an outage, whatever the handler makes of it. */
export class DeadlineError extends Error {}

/** A `Database` that tells the session which connection it uses, if it can. */
export type Source<T> = (
  work: (transaction: T, sql: Queryable) => Promise<void>,
  session: Session,
) => Promise<unknown>;

/** A pg connection, and what the library can do with its pool. */
export interface Connection {
  readonly client: Client;
  /** Destroys the socket, and those of the pool's idle connections, which probably lead to the same server. */
  discard(): void;
  /** If the pool has no room for a heartbeat, returns a source that connects outside it. */
  spare?(): Source<unknown> | undefined;
}

export class Session {
  /** The transaction takes an advisory lock with this number, by which a heartbeat finds it on the server. */
  readonly number = randomInt(2 ** 31);
  /** `connecting` is for the library's own pool, which has its own time limit for each host. */
  phase: 'starting' | 'connecting' | 'library' | 'handler' = 'starting';
  /** Stays undefined with a driver other than pg. */
  connection?: Connection;
  /** Outside the work, a `Database` may take another connection to repeat the transaction. */
  isInWork = false;
  ageMs = 0;
  /** The time since the last sign of life. */
  silentMs = 0;
  /** How many heartbeats since then have found that the server is not working for it. */
  misses = 0;
  /** Why the library has given the transaction up. */
  failure?: unknown;
  private sql?: Queryable;
  private probing?: Promise<void>;
  private bytes = 0;

  /** @param abandon Rejects the transaction's promise without waiting for the driver. */
  constructor(
    readonly deadlineMs: number,
    private readonly abandon: (error: unknown) => void,
  ) {}

  get hasBegun(): boolean {
    return this.sql !== undefined;
  }

  /** Whether it is known to have waited for the database for too long. */
  get isOverdue(): boolean {
    return this.silentMs > this.deadlineMs && this.isWaiting;
  }

  get isWaiting(): boolean {
    return this.phase === 'handler' ? this.awaitsAnswer : this.phase !== 'connecting';
  }

  /** Whether a statement is known to be unanswered. */
  get awaitsAnswer(): boolean {
    if (!this.connection) return this.probing !== undefined;
    const { readyForQuery, _activeQuery: query } = Object(this.connection.client);
    // A cursor, a stream of rows or a COPY keeps its query open while it waits for the handler.
    const awaitsInput = query?.writable && this.connection.client.connection.stream.writableLength === 0;
    const awaitsReader = (query?.cursor ?? query)?.state === 'idle' || query?.readableLength > 0;
    return readyForQuery === false && !awaitsInput && !awaitsReader;
  }

  attach(connection: Connection): void {
    this.connection = connection;
    this.phase = 'library';
    this.alive();
  }

  begin(sql: Queryable): void {
    this.sql = sql;
    this.isInWork = true;
    this.enter('library');
  }

  /** Runs a handler, which has no time limit. */
  async handle(handler: () => Promise<unknown>): Promise<void> {
    this.enter('handler');
    try {
      await handler();
    } finally {
      this.enter('library');
      if (this.probing) await this.probing;
    }
  }

  alive(): void {
    this.silentMs = this.misses = 0;
  }

  /** Lets time pass. Traffic on the socket is a sign of life. */
  tick(ms: number): void {
    this.ageMs += ms;
    this.silentMs += ms;
    if (!this.connection) return;
    const socket = this.connection.client.connection.stream as { bytesRead?: number; bytesWritten?: number };
    const bytes = (socket.bytesRead ?? 0) + (socket.bytesWritten ?? 0);
    if (bytes !== this.bytes || !this.isWaiting) this.alive();
    this.bytes = bytes;
  }

  /** Sends a statement behind the handler's, because other drivers do not show whether a handler is waiting. */
  probe(): void {
    const send = async () => this.sql?.query('select 1', []);
    const answered = () => {
      this.probing = undefined;
      this.alive();
    };
    this.alive();
    this.probing = send().then(answered, answered);
  }

  /** Makes the transaction fail with `error`. */
  end(error: unknown): void {
    this.failure ??= error;
    if (this.connection) this.connection.discard();
    else this.abandon(error);
  }

  /** Throws if the transaction was given up, so that it does not continue when the driver wakes up. */
  private enter(phase: 'library' | 'handler'): void {
    if (this.failure) throw this.failure;
    this.phase = phase;
    this.alive();
  }
}
