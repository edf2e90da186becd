/** Finds the pg connection of an application's transaction, so that the library can end a wait on it. */

import { AsyncLocalStorage } from 'node:async_hooks';
import { Client, Pool, type PoolClient } from 'pg';
import { Pool as OwnPool } from './own-pool';
import type { Borrower, Source } from './source';
import { type Database, nestedAdapters } from './sql';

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
  const { release } = client;
  borrower.attach({
    client,
    discard() {
      // Each borrower gets a new function, so this leaves the connection alone if another one has it by now.
      if (client.release === release) destroy(client);
      discardIdle(pool);
    },
    spare: () => (pool.idleCount === 0 && pool.totalCount >= pool.options.max ? outside(pool) : undefined),
  });
}

function destroy(client: Client): void {
  // pg ends the process if a lost connection has no listener.
  client.on('error', ignore);
  client.end().catch(ignore);
  client.connection.stream.destroy();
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

/** Runs each transaction on a temporary connection with the settings of the pool. */
function outside({ options }: Pool): Source<unknown> {
  // The pool hides the password from enumeration.
  const pool = new OwnPool({ hosts: [{ ...options, password: options.password }] });
  return (work, borrower) => pool.transaction(work, borrower).finally(() => pool.close());
}
