/** How the watchdog gets transactions, and learns about their connections. */

import type { Client } from 'pg';
import type { Queryable } from './sql';

/** A `Database` that tells its borrower which connection it uses, if it can. */
export type Source<T> = (
  work: (transaction: T, sql: Queryable) => Promise<void>,
  borrower: Borrower,
) => Promise<unknown>;

/** What a source reads and reports about the transaction for which it supplies a connection. */
export interface Borrower {
  readonly deadlineMs: number;
  /** Outside the work, a `Database` may take another connection to repeat the transaction. */
  readonly isInWork: boolean;
  /** The library's own pool is connecting, with its own time limit for each host. */
  isConnecting: boolean;
  attach(connection: Connection): void;
}

/** A pg connection, and what the library can do with its pool. */
export interface Connection {
  readonly client: Client;
  /** Destroys the socket, and those of the pool's idle connections, which probably lead to the same server. */
  discard(): void;
  /** Frees the place of a discarded connection in its pool, without waiting for the adapter. */
  reclaim?(): void;
  /** Whether the pool has lent the client to someone else by now. */
  isPassedOn?(): boolean;
  /** Borrows from the same pool, and opens no transaction. */
  readonly plain?: Source<unknown>;
}
