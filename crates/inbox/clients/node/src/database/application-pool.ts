/** Finds the pg connection of an application's transaction, so that the library can end a wait on it. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { Client, Pool, type PoolClient } from 'pg';
import { destroy } from './open-results';
import type { Borrower, Connection, Source } from './source';
import { type Database, nestedAdapters, ownAdapters } from './sql';

const current = new AsyncLocalStorage<Borrower>();
/** The pg clients on which a transaction of the library is running. */
const inUse = new WeakSet<object>();
let isObserving = false;

export function ignore(): void {}

export function borrowing<T>(database: Database<T>): Source<T> {
  if (!isObserving) observePools();
  isObserving = true;
  const source: Source<T> = (work, borrower) =>
    current.run(borrower, database, async (transaction, sql) => {
      if (inUse.has(sql)) throw new Error('the Database runs two transactions on one connection: use a pool');
      if (sql instanceof Client) inUse.add(sql);
      await work(transaction, sql).finally(() => inUse.delete(sql));
    });
  if (nestedAdapters.has(database)) nestedAdapters.add(source);
  if (ownAdapters.has(database)) ownAdapters.add(source);
  return source;
}

/**
 * Wraps `Pool.connect` as instrumentation does, because an ORM such as Prisma exposes neither its pool nor the
 * connection of a transaction. The wrapper passes all arguments and results on unchanged.
 */
function observePools(): void {
  const { connect } = Pool.prototype;
  Pool.prototype.connect = function (this: Pool, ...values: unknown[]) {
    const result = Reflect.apply(connect, this, values);
    if (current.getStore()?.isInWork === false) {
      result?.then((client: PoolClient) => noteBorrowed(this, client), ignore);
    }
    return result;
  };
}

/** Attaches a connection to the borrower of this asynchronous context, unless a handler has borrowed it. */
export function noteBorrowed(pool: Pool, borrowed: PoolClient): void {
  const [borrower, client] = [current.getStore(), borrowed as PoolClient & Client];
  // pg-native has no socket.
  if (!borrower || borrower.isInWork || !client.connection?.stream) return;
  borrower.attach(connectionOf(pool, client));
}

function connectionOf(pool: Pool, client: PoolClient & Client): Connection {
  const { release } = client;
  // Each borrower gets a new function.
  const isPassedOn = () => client.release !== release;
  return {
    client,
    discard() {
      if (!isPassedOn()) destroy(client);
      discardIdle(pool);
    },
    reclaim() {
      if (isPassedOn()) return;
      client.release = ignore;
      try {
        release(true);
      } catch {
        // The adapter has already released the connection.
      }
    },
    isPassedOn,
    plain: withoutTransaction(pool),
  };
}

/** Does what `pool.query` does, but shows the connection to the watchdog. */
function withoutTransaction(pool: Pool): Source<unknown> {
  return async (work, borrower) => {
    const client = (await pool.connect()) as PoolClient & Client;
    let hasFailed = true;
    // pg ends the process if a lost connection has no listener.
    client.on('error', ignore);
    try {
      borrower.attach(connectionOf(pool, client));
      await work(client, client);
      hasFailed = false;
    } finally {
      client.off('error', ignore);
      client.release(hasFailed);
    }
  };
}

function discardIdle(pool: Pool): void {
  for (let count = pool.idleCount - pool.waitingCount; count > 0; count--) {
    pool.connect((_, client, release) => {
      if (!client) return;
      destroy(client as PoolClient & Client);
      release(true);
    });
  }
}
