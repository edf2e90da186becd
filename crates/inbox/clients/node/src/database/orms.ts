/** Adapters for Prisma and Drizzle. Neither is a dependency, so the types name only what is used here. */

import { EventEmitter } from 'node:events';
import type { Pool } from 'pg';
import { sqlstate, unexpected } from '../model/errors';
import { stackWithoutValues, withoutValues } from '../model/redaction';
import { ignore, noteBorrowed } from './application-pool';
import { isPostgresJs, whileConnected } from './postgres-js';
import { isPrisma8, type Prisma8Transaction, prisma8Queryable, rethrowRollback } from './prisma8';
import { RETURNED, withClient } from './revocable';
import {
  ACCEPTED,
  type Database,
  drizzleStatement,
  nestedAdapters,
  ownAdapters,
  type Queryable,
} from './sql';

interface PrismaTransaction {
  $queryRawUnsafe(text: string, ...values: unknown[]): PromiseLike<unknown>;
}

interface DrizzleTransaction {
  execute(query: never): PromiseLike<unknown>;
}

/**
 * A pg client, the transaction of Prisma or Drizzle, or a `Queryable` around that of another ORM.
 *
 * The helpers refuse a handler's connection, or a transaction of Prisma, after it has ended. They do the same for a
 * transaction of Drizzle on pg, unless another transaction has begun on its connection.
 */
export type Transaction = Queryable | PrismaTransaction | Prisma8Transaction | DrizzleTransaction;

/** Prisma limits a transaction to 5 seconds by default. This is the longest time that a timer accepts. */
const NO_TIMEOUT = 2 ** 31 - 1;

const DRIZZLE_CLASS = Symbol.for('drizzle:entityKind');

const ENDED = 'the transaction has ended';

/** Runs handlers in the transactions of Prisma 8, without a time limit unless `timeout` sets one. */
export function withPrisma<T extends Prisma8Transaction>(
  client: Prisma8Transaction & { transaction(work: (transaction: T) => Promise<void>): Promise<unknown> },
  options?: { timeout?: number | undefined },
): Database<T>;
/** Runs handlers in the interactive transactions of Prisma 7 or earlier, likewise. */
export function withPrisma<T extends PrismaTransaction>(
  client: { $transaction(work: (transaction: T) => Promise<void>, options: object): Promise<unknown> },
  options?: { maxWait?: number | undefined; timeout?: number | undefined },
): Database<T>;
export function withPrisma<T extends Transaction>(
  client: object,
  { timeout = NO_TIMEOUT, maxWait = 10_000 } = {},
): Database<T> {
  const kind = kindOf(client);
  const isNested = (kind === 'prisma' || kind === 'prisma8') && !isClient(client as Transaction);
  // Prisma 8 accepts no options for a savepoint.
  const [method, options] =
    kind === 'prisma8'
      ? ['transaction', isNested ? undefined : { timeout }]
      : ['$transaction', { timeout, maxWait }];
  if (typeof Object(client)[method] !== 'function')
    throw unexpected('a PrismaClient or a client of Prisma 8', client);
  const adapter: Database<T> = (work) =>
    Promise.resolve(Object(client)[method]((tx: T) => work(tx, asQueryable(tx)), options)).catch(
      rethrowRollback,
    );
  if (isNested) nestedAdapters.add(adapter);
  return withPlainQueries(adapter, client);
}

/** Runs handlers in Drizzle's transactions. The database must use a pool of connections. */
export function withDrizzle<T extends DrizzleTransaction>(database: {
  transaction(work: (transaction: T) => Promise<void>): Promise<unknown>;
  $client?: unknown;
}): Database<T> {
  if (typeof database?.transaction !== 'function' || isPrisma8(database)) {
    throw unexpected('the result of drizzle()', database);
  }
  // withReplicas() opens its transactions on the primary.
  const primary = (database as { $primary?: typeof database }).$primary ?? database;
  const pool = primary.$client;
  if (pool instanceof EventEmitter) {
    if (!('idleCount' in pool)) throw new TypeError('give Drizzle a Pool or a URL, not a single Client');
    // pg ends the process if a lost connection has no listener. The next query reports the error instead.
    ignoreErrors(pool);
    pool.off('acquire', ignoreErrors).on('acquire', ignoreErrors);
    if ('session' in primary) {
      const pooled: Database<T> = (work) =>
        withoutLeak(primary, (view) => view.transaction((tx) => work(tx, asQueryable(tx))));
      return withPlainQueries(pooled, primary);
    }
  }
  const adapter: Database<T> = (work) => {
    const run = (tx: T) => work(tx, asQueryable(tx));
    return isPostgresJs(pool) ? whileConnected(database, run) : database.transaction(run);
  };
  if ('rollback' in database) nestedAdapters.add(adapter);
  return withPlainQueries(adapter, primary);
}

/** Lets the library ask about a commit in one round trip. An application's wrapper may only offer transactions. */
function withPlainQueries<T>(adapter: Database<T>, client: object): Database<T> {
  if (isOrm(client)) ownAdapters.add(adapter);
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

/** `execute` stands for an object that only has Drizzle's method, such as a wrapper around its transaction. */
function kindOf(value: unknown): 'prisma' | 'prisma8' | 'drizzle' | 'queryable' | 'execute' | undefined {
  const has = (method: string) => typeof Object(value)[method] === 'function';
  if (has('$queryRawUnsafe')) return 'prisma';
  if (isPrisma8(value)) return 'prisma8';
  if (has('execute') && Object(value).constructor?.[DRIZZLE_CLASS]) return 'drizzle';
  if (has('query')) return 'queryable';
  return has('execute') ? 'execute' : undefined;
}

/** Whether the object is a client or a transaction of Prisma or Drizzle. */
export function isOrm(value: unknown): boolean {
  const kind = kindOf(value);
  return kind === 'prisma' || kind === 'prisma8' || kind === 'drizzle';
}

export function asQueryable(transaction: Transaction): Queryable {
  switch (kindOf(transaction)) {
    case 'queryable':
      return transaction as Queryable;
    case 'prisma':
      return prismaQueryable(transaction as PrismaTransaction);
    case 'prisma8':
      return prisma8Queryable(transaction as Prisma8Transaction);
    case 'drizzle':
      return drizzleQueryable(transaction as DrizzleTransaction);
    case 'execute':
      return presumablyDrizzle(transaction as DrizzleTransaction);
    default:
      throw unexpected(ACCEPTED, transaction);
  }
}

function prismaQueryable(transaction: PrismaTransaction): Queryable {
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

function drizzleQueryable(transaction: DrizzleTransaction): Queryable {
  return {
    async query(text, values) {
      try {
        const result = await transaction.execute(drizzleStatement(text, values) as never);
        return Array.isArray(result) ? { rows: result } : (result as { rows: unknown[] });
      } catch (error) {
        if (!(error instanceof Error && 'params' in error)) throw error;
        // The values include payloads, which must not reach the application's log.
        const stack = stackWithoutValues(error.stack ?? '', error.message);
        throw Object.assign(error, { message: withoutValues(error.message), stack, params: [] });
      }
    },
  };
}

/** An error that comes from neither Drizzle nor the database shows that the object belongs to another library. */
function presumablyDrizzle(transaction: DrizzleTransaction): Queryable {
  const sql = drizzleQueryable(transaction);
  return {
    query: (text, values) =>
      sql.query(text, values).catch((cause) => {
        if (sqlstate(cause) || 'params' in Object(cause)) throw cause;
        throw Object.assign(unexpected(ACCEPTED, transaction), { cause });
      }),
  };
}

/**
 * Whether each statement commits at once.
 *
 * @throws if the object is of an unknown type, or stands for a transaction that has ended.
 */
export function autocommits(transaction: Transaction): boolean {
  if (!kindOf(transaction)) throw unexpected(ACCEPTED, transaction);
  if (hasEnded(transaction)) throw new Error(`${ENDED}: use it before it commits or rolls back`);
  return isClient(transaction);
}

/** Whether the object is known to be outside a transaction. Clients of older pg versions do not report that. */
function isClient(transaction: Transaction): boolean {
  const members = Object(transaction);
  switch (kindOf(transaction)) {
    case 'prisma':
      return members.$connect !== undefined;
    case 'prisma8':
      return members.invalidated === undefined;
    case 'drizzle':
      return members.rollback === undefined && !isInTransaction(members.session?.client);
    default:
      return 'idleCount' in members || members.getTransactionStatus?.() === 'I';
  }
}

/** Whether the client below a Drizzle database has begun a transaction: one of pg, or the callback's of Postgres.js. */
function isInTransaction(client: unknown): boolean {
  const members = Object(client);
  return members.getTransactionStatus?.() === 'T' || members.savepoint !== undefined;
}

/** Recognises a handler's connection and an ORM's transaction. A plain pg client stands for no transaction. */
function hasEnded(transaction: Transaction): boolean {
  const kind = kindOf(transaction);
  if (kind === 'prisma') return false; // Its next statement tells.
  if (kind === 'prisma8') return Object(transaction).invalidated === true;
  const isDrizzle = kind === 'drizzle' && 'rollback' in transaction;
  const client = Object(isDrizzle ? Object(transaction).session?.client : transaction);
  const returned: boolean | undefined = client[RETURNED];
  return returned || ((isDrizzle || returned === false) && client.getTransactionStatus?.() === 'I');
}
