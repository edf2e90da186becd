/** Runs the library's SQL through Prisma 8, which shares no method with earlier versions. */

import { RolledBackError } from './proof';
import { ON_PRIMARY } from './routing';
import type { Queryable } from './sql';

/** A client or a transaction. */
export interface Prisma8Transaction {
  raw: { sql(text: never, ...values: never[]): unknown };
  query(plan: never): PromiseLike<unknown>;
  execute(plan: never): PromiseLike<unknown>;
}

interface RawStatement {
  returnsRow(columns: object): { build(): never };
  affectedCount(): { build(): never };
}

const COLUMNS = { verdict: { codecId: 'pg/text@1', nullable: true } };

export function isPrisma8(value: unknown): value is Prisma8Transaction {
  const { raw, query, execute } = Object(value);
  return [raw?.sql, query, execute].every((method) => typeof method === 'function');
}

/** Prisma 8.1 notices a COMMIT that was a rollback. Its error may have no SQLSTATE, like that of a lost connection. */
export function rethrowRollback(error: unknown): never {
  throw Object(error).cause?.code === 'DRIVER.TRANSACTION_ROLLED_BACK' ? new RolledBackError() : error;
}

export function prisma8Queryable(transaction: Prisma8Transaction): Queryable {
  const raw = (text: string, values: unknown[]) => {
    const [parts, bound] = asTemplate(text, values);
    return transaction.raw.sql(parts as never, ...(bound as never[])) as RawStatement;
  };
  return {
    async query(text, values) {
      if (!text.startsWith(ON_PRIMARY)) {
        await transaction.execute(raw(text, values).affectedCount().build());
        return { rows: [] };
      }
      // Prisma must know the columns. The library reads only the first.
      const named = `${ON_PRIMARY}with result (verdict) as materialized (${text}) select verdict::text from result`;
      return { rows: (await transaction.query(raw(named, values).returnsRow(COLUMNS).build())) as unknown[] };
    },
  };
}

/** Converts a statement to the arguments of a template's tag. Prisma cannot bind a null without knowing its type. */
function asTemplate(text: string, values: unknown[]): [parts: string[], bound: unknown[]] {
  const bound: unknown[] = [];
  const marked = text.replace(/\$(\d+)/g, (_, number) => {
    const value = values[number - 1];
    if (value == null) return 'null';
    bound.push(value);
    return '\0';
  });
  return [marked.split('\0'), bound];
}
