/** The interface through which the library reaches a driver or an ORM, and its implementation for pg. */

import { type Client, escapeLiteral, type QueryResult } from 'pg';
import { isIdleInTransaction } from './plain';
import { RolledBackError } from './proof';
import { onPrimary } from './routing';

/** Runs one statement with `$1` placeholders. A pg client has this shape. */
export interface Queryable {
  query(text: string, values: unknown[]): Promise<{ rows: unknown[] }>;
}

/**
 * Calls `work` in a new transaction, and commits unless it rejects. `work` takes the handler's second
 * argument and a way to run the library's SQL. Several calls can be in progress at once, and need separate
 * connections.
 *
 * If a handler exceeds its time limit on a driver that the library does not know, the library ends the session, but
 * `work` rejects only when the handler has returned.
 *
 * The intersection lets an adapter be written inline. TypeScript postpones a generic call that returns a plain function
 * type, and would check the handler before it knows `T`.
 */
export type Database<T> = object &
  ((work: (transaction: T, sql: Queryable) => Promise<void>) => Promise<unknown>);

/** What the helpers accept as a transaction. */
export const ACCEPTED =
  'a pg client, a transaction of Prisma or Drizzle, or a Queryable, whose query(text, values) resolves to { rows }';

/** The adapters that were made from an open transaction. They only suit a test that rolls it back. */
export const nestedAdapters = new WeakSet<object>();

/** The library's own adapters, whose pg pool it may also use directly. */
export const ownAdapters = new WeakSet<object>();

/** A query for at most one value. Its parameters are text, which every driver can send. */
export type Statement = [text: string, values?: (string | null)[]];

/** Runs `setup` and then the statement, and returns its value as text. */
export async function fetch(
  sql: Queryable,
  [text, values = []]: Statement,
  setup: string[] = [],
): Promise<string> {
  let rows: unknown[];
  if (sql instanceof Pipelined) {
    rows = await sql.send(setup, onPrimary(text), values);
  } else {
    for (const statement of setup) await sql.query(onPrimary(statement), []);
    rows = (await sql.query(onPrimary(text), values))?.rows;
    // Other libraries have a method of this name too.
    if (rows == null) throw new TypeError(`expected ${ACCEPTED}, got ${sql.constructor?.name}`);
  }
  return String(Object.values(rows[0] ?? {})[0] ?? '');
}

/** A connection of the pool, which sends BEGIN, the setup and the first query in one round trip. */
export class Pipelined implements Queryable {
  private committed = false;

  constructor(private readonly client: Client) {}

  get isIdleInTransaction(): boolean {
    return isIdleInTransaction(this.client);
  }

  query(text: string, values: unknown[]): Promise<QueryResult> {
    return this.client.query(text, values);
  }

  /** Sends a statement and COMMIT in one round trip. The commit is skipped if the statement fails. */
  async commitAfter(statement: string): Promise<void> {
    if (this.committed) return;
    const results: QueryResult | QueryResult[] = await this.client.query(`${statement};commit`);
    if ([results].flat().at(-1)?.command !== 'COMMIT') throw new RolledBackError();
    this.committed = true;
  }

  /** Returns the rows of the last SELECT. With a setup, `text` may have further statements after that. */
  async send(setup: string[], text: string, values: (string | null)[]): Promise<unknown[]> {
    if (setup.length === 0) return (await this.query(text, values)).rows;
    // Only a query without parameters can have several statements. A literal needs no cast to text.
    const query = text.replace(/\$(\d+)(?:::text)?/g, (_, number) => {
      const value = values[number - 1];
      return value == null ? 'null' : escapeLiteral(value);
    });
    const results: QueryResult | QueryResult[] = await this.client.query(
      ['begin', ...setup, query].join(';'),
    );
    return [results].flat().findLast(({ command }) => command === 'SELECT')?.rows ?? [];
  }
}

/** Formats a duration as an `interval`. Before PostgreSQL 15, each number in that text must fit into 32 bits. */
export function interval(ms: number): string {
  return `${Math.trunc(ms / 3_600_000)} hours ${(ms % 3_600_000).toFixed(3)} ms`;
}

/** Drizzle's `sql` would build this object, but bundlers fail on an import of a package that is not installed. */
export function drizzleStatement(text: string, values: unknown[]): object {
  return { getSQL: () => ({ toQuery: () => ({ sql: text, params: values }) }) };
}
