import { inspect } from 'node:util';

/** The message was not handled. Park or dead-letter it instead of acknowledging it. */
export class RejectedError extends Error {
  override readonly name = this.constructor.name;
  readonly reason: 'exhausted' | 'mismatch' | 'early' | 'poison' = 'exhausted';
  attempts = 0;
  firstFailedAt = new Date();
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

/** The text of any thrown value, without the NULs that PostgreSQL cannot store. */
export function describe(error: unknown): string {
  // Drizzle's message is the query, and its cause is the database's error.
  const cause = error instanceof Error && error.cause instanceof Error ? error.cause.message : '';
  const own = (error instanceof Error && error.message) || error;
  const text = typeof own === 'string' && !own.includes(cause) ? `${own}: ${cause}` : own;
  return (typeof text === 'string' ? text : inspect(text)).replaceAll('\0', ' ');
}

export function unexpected(expected: string, value: unknown): TypeError {
  return new TypeError(`expected ${expected}, got ${value == null ? value : value.constructor?.name}`);
}
