/**
 * The time limits, and the first statements of a short transaction, which make the server enforce them too.
 *
 * All settings are local, so that a pooler can be used. The libraries of all languages send the same statements, which
 * are in crates/inbox/tests/deadlines.json.
 */

import type { AttemptOptions } from '../model/options';

/** A timer accepts no more than 24.8 days. */
const LONGEST_MS = 24 * 86_400_000;
/** The time by which a deadline exceeds the statement timeout. */
const GRACE_MS = 5000;
/** The server waits longer than the library, which can name the option in its error. */
export const SERVER_GRACE_MS = 2000;

export interface Limits {
  readonly handlerMs: number;
  readonly statementMs: number;
  /** The longest wait for an answer of the database. */
  readonly deadlineMs: number;
}

export function limitsOf({ handlerTimeoutMs = 60_000, statementTimeoutMs = 30_000 }: AttemptOptions): Limits {
  if (!(handlerTimeoutMs > 0 && handlerTimeoutMs <= LONGEST_MS)) {
    throw new TypeError('handlerTimeoutMs must be positive and at most 24 days');
  }
  if (!(statementTimeoutMs >= 0 && statementTimeoutMs <= LONGEST_MS)) {
    throw new TypeError('statementTimeoutMs must be between 0 and 24 days');
  }
  const handlerMs = Math.ceil(handlerTimeoutMs);
  const statementMs = Math.ceil(statementTimeoutMs) || handlerMs;
  return { handlerMs, statementMs, deadlineMs: statementMs + GRACE_MS };
}

/** Begins a short transaction of the library. Only one whose commit has to be proven can wait for a standby. */
export function callSetup(limits: Limits, lockTimeoutMs: number, needsProof: boolean): [string, string] {
  return [
    'set transaction isolation level read committed read write',
    `select set_config('statement_timeout', '${limits.statementMs}', true), ` +
      `set_config('lock_timeout', '${lockTimeoutMs}', true), ` +
      "set_config('idle_in_transaction_session_timeout', '20000', true)" +
      (needsProof ? '' : ", set_config('synchronous_commit', 'local', true)"),
  ];
}
