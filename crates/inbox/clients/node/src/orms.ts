/** Adapters for Prisma and Drizzle. Neither is a dependency, so the types name only what is used here. */

import { EventEmitter } from 'node:events';
import type { Pool } from 'pg';
import { ignore, noteBorrowed } from './borrowing';
import type { Database, Queryable } from './database';
import { unexpected, withoutValues } from './errors';
import { RETURNED, withClient } from './lending';

interface PrismaTransaction {
  $queryRawUnsafe(text: string, ...values: unknown[]): PromiseLike<unknown>;
}

interface DrizzleTransaction {
  execute(query: never): PromiseLike<unknown>;
}

/** A pg client, the transaction of Prisma or Drizzle, or a `Queryable` around that of another ORM. */
export type Transaction = Queryable | PrismaTransaction | DrizzleTransaction;

/** Prisma limits a transaction to 5 seconds by default. This is the longest time that a timer accepts. */
const NO_TIMEOUT = 2 ** 31 - 1;

const ENDED = 'the transaction has ended';

/** The adapters that were made from an open transaction. They only suit a test that rolls it back. */
export const nestedAdapters = new WeakSet<object>();

/** Runs handlers in Prisma's interactive transactions, without a time limit unless `timeout` sets one. */
export function withPrisma<T extends PrismaTransaction>(
  client: { $transaction(work: (transaction: T) => Promise<void>, options: object): Promise<unknown> },
  { timeout = NO_TIMEOUT, maxWait = 10_000 } = {},
): Database<T> {
  if (typeof client?.$transaction !== 'function') throw unexpected('a PrismaClient', client);
  const adapter: Database<T> = (work) =>
    client.$transaction((tx) => work(tx, asQueryable(tx)), { timeout, maxWait });
  if ('$queryRawUnsafe' in client && Object(client).$connect === undefined) nestedAdapters.add(adapter);
  return adapter;
}

/** Runs handlers in Drizzle's transactions. The database must use a pool of connections. */
export function withDrizzle<T extends DrizzleTransaction>(database: {
  transaction(work: (transaction: T) => Promise<void>): Promise<unknown>;
  $client?: unknown;
}): Database<T> {
  if (typeof database?.transaction !== 'function') throw unexpected('the result of drizzle()', database);
  // withReplicas() opens its transactions on the primary.
  const primary = (database as { $primary?: typeof database }).$primary ?? database;
  const pool = primary.$client;
  if (pool instanceof EventEmitter) {
    if (!('idleCount' in pool)) throw new TypeError('give Drizzle a Pool or a URL, not a single Client');
    // pg ends the process if a lost connection has no listener. The next query reports the error instead.
    ignoreErrors(pool);
    pool.off('acquire', ignoreErrors).on('acquire', ignoreErrors);
    if ('session' in primary) {
      return (work) => withoutLeak(primary, (view) => view.transaction((tx) => work(tx, asQueryable(tx))));
    }
  }
  const adapter: Database<T> = (work) => database.transaction((tx) => work(tx, asQueryable(tx)));
  if ('rollback' in database) nestedAdapters.add(adapter);
  return adapter;
}

function ignoreErrors(emitter: EventEmitter): void {
  emitter.off('error', ignore).on('error', ignore);
}

/** Runs a transaction, and releases its connection if BEGIN fails. Drizzle does not release it in that case. */
async function withoutLeak<D extends object>(database: D, run: (view: D) => Promise<unknown>) {
  let release: ((destroy: boolean) => void) | undefined;
  const view = withClient(database as Record<string, unknown>, (pool) => {
    const connect = async () => {
      const client = await (pool as Pool).connect();
      release = client.release;
      noteBorrowed(pool as Pool, client); // The pool may come from another copy of pg.
      return client;
    };
    return Object.create(pool, { connect: { value: connect } });
  });
  try {
    return await run(view as D);
  } catch (error) {
    try {
      release?.(true);
    } catch {
      // Drizzle has already released the connection.
    }
    throw error;
  }
}

export function asQueryable(transaction: Transaction): Queryable {
  const methods: Record<string, unknown> = Object(transaction);
  if (!['$queryRawUnsafe', 'execute', 'query'].some((name) => typeof methods[name] === 'function')) {
    throw unexpected('a pg client, a transaction of Prisma or Drizzle, or a Queryable', transaction);
  }
  if ('$queryRawUnsafe' in transaction) {
    return {
      async query(text, values) {
        try {
          return { rows: (await transaction.$queryRawUnsafe(text, ...values)) as unknown[] };
        } catch (cause) {
          // Prisma sends no statement for a transaction that is closed.
          throw Object(cause).code === 'P2028' ? new Error(ENDED, { cause }) : cause;
        }
      },
    };
  }
  if (!('execute' in transaction)) return transaction;
  return {
    async query(text, values) {
      // Drizzle's `sql` would build this object, but bundlers fail on an import of a package that is not installed.
      const statement = { getSQL: () => ({ toQuery: () => ({ sql: text, params: values }) }) };
      try {
        const result = await transaction.execute(statement as never);
        return Array.isArray(result) ? { rows: result } : (result as { rows: unknown[] });
      } catch (error) {
        if (!(error instanceof Error && 'params' in error)) throw error;
        // The values include payloads, which must not reach the application's log.
        const [message, stack] = [error.message, error.stack].map((it) => withoutValues(it ?? '', error));
        throw Object.assign(error, { message, stack, params: [] });
      }
    },
  };
}

/**
 * Whether each statement commits at once. Clients of older pg versions do not report their status.
 *
 * @throws if the object stands for a transaction that has ended.
 */
export function autocommits(transaction: Transaction): boolean {
  asQueryable(transaction); // Throws for an unknown type.
  if (hasEnded(transaction)) throw new Error(`${ENDED}: use it before it commits or rolls back`);
  const has = transaction as { $connect?: unknown; rollback?: unknown; getTransactionStatus?(): unknown };
  if ('$queryRawUnsafe' in transaction) return has.$connect !== undefined;
  if ('execute' in transaction) return has.rollback === undefined;
  return 'idleCount' in transaction || has.getTransactionStatus?.() === 'I';
}

/** Recognises a handler's connection and Drizzle's transaction. A plain pg client stands for no transaction. */
function hasEnded(transaction: Transaction): boolean {
  if ('$queryRawUnsafe' in transaction) return false;
  const isDrizzle = 'execute' in transaction && 'rollback' in transaction;
  const client = Object(isDrizzle ? Object(transaction).session?.client : transaction);
  const returned: boolean | undefined = client[RETURNED];
  return returned || ((isDrizzle || returned === false) && client.getTransactionStatus?.() === 'I');
}
