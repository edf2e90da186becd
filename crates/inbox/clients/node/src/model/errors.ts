import { inspect } from 'node:util';
import { stackWithoutValues, withoutValues } from './redaction';

/** The message was not handled. After `claim`, dead-letter it instead of acknowledging it. */
export abstract class RejectedError extends Error {
  override readonly name = this.constructor.name;
  abstract readonly reason: 'mismatch' | 'early' | 'poison';
}

/** A message with the same id and a different body was handled before. */
export class MismatchError extends RejectedError {
  override readonly reason = 'mismatch';
}

/** An earlier message of the same aggregate has not been handled yet. */
export class EarlyError extends RejectedError {
  override readonly reason = 'early';
}

/** The message can never be handled. A handler throws this to skip the remaining attempts. */
export class PoisonError extends RejectedError {
  override readonly reason = 'poison';
}

/** Returns what the application has thrown, or a substitute if examining it throws, as a getter or a proxy can. */
export function readable(error: unknown): unknown {
  try {
    for (const examine of [describeFailure, typeOf, stackOf, sqlstate]) examine(error);
    return error;
  } catch {
    return new Error('the thrown value cannot be read');
  }
}

/** The text of any thrown value, without the values of rows, and without the NULs that PostgreSQL cannot store. */
export function describe(error: unknown): string {
  return textOf(error).replaceAll('\0', ' ');
}

function textOf(error: unknown): string {
  if (!(error instanceof Error)) {
    // A nested object can be a driver's error, whose properties contain the row.
    return withoutValues(typeof error === 'string' ? error : inspect(error, { depth: 0 }));
  }
  if (!error.message) return stackOf(error);
  // Drizzle's message is the query, and its cause is the database's error.
  const own = textOf(error.message);
  const cause = error.cause instanceof Error ? textOf(error.cause.message) : '';
  return own.includes(cause) ? own : `${own}: ${cause}`;
}

/** The class of a thrown value. pg names its errors `error`, and most subclasses keep the name `Error`. */
export function typeOf(error: unknown): string {
  if (!(error instanceof Error)) return typeof error;
  return (/^(error)?$/i.test(error.name) && error.constructor.name) || `${error.name}`;
}

/** The text that the inbox stores for a handler's error. */
export function describeFailure(error: unknown): string {
  const text = describe(error);
  // Without a message, the text is the stack, which starts with the type.
  if (!(error instanceof Error) || error instanceof PoisonError || !error.message) return text;
  return `${typeOf(error).replaceAll('\0', ' ')}: ${text}`;
}

/** The stacks of an error and its causes. Other properties are left out, because they can contain row data. */
export function stackOf(error: unknown, depth = 0): string {
  if (!(error instanceof Error)) return describe(error);
  const causes = [error.cause, ...(error instanceof AggregateError ? error.errors.slice(0, 3) : [])];
  const stacks = causes.filter((it) => it !== undefined && depth < 5).map((it) => stackOf(it, depth + 1));
  const own = stackWithoutValues(error.stack ?? `${typeOf(error)}: ${error.message}`, error.message);
  return [own, ...stacks].join('\nCaused by: ');
}

export function unexpected(expected: string, value: unknown): TypeError {
  return new TypeError(`expected ${expected}, got ${value == null ? value : value.constructor?.name}`);
}

/** The SQLSTATE of a driver's error, which an ORM may have wrapped. Empty if there is none. */
export function sqlstate(error: unknown, depth = 0): string {
  if (!error || typeof error !== 'object' || depth > 5) return '';
  const { code, originalCode, meta, driverAdapterError, cause } = error as Record<string, unknown>;
  if (code === 'P2034') return '40001'; // Prisma's code for a serialization failure or a deadlock.
  // With postgres.js, an error from a pooler has only the localized severity.
  const severity = Object(error).severity ?? Object(error).severity_local;
  // Node.js and Prisma use `code` for their own errors too. Prisma 6 has the SQLSTATE in `meta.code`.
  const own = originalCode ?? (severity ? code : (meta as { code?: unknown } | undefined)?.code);
  // The errors of Prisma 8 have a severity too, but a longer code.
  if (typeof own === 'string' && !own.includes('.')) return own;
  return sqlstate(meta ?? driverAdapterError ?? cause, depth + 1);
}
