/** Inbox calls on the caller's own connection. */

import type { ClientBase, Pool } from 'pg';
import { asQueryable, autocommits, type Transaction } from './database/orms';
import { onPrimary } from './database/routing';
import { fetch, interval } from './database/sql';
import { asInbox, claimOf, claimStatement, hash, shouldProcess, validId } from './handling/claims';
import { describeFailure, unexpected } from './model/errors';
import type { Inbox, Message } from './model/message';

/**
 * The result of `begin`. Its methods apply if the verdict is `process` or `reconcile`. They fail with
 * SQLSTATE PR002 once another worker has taken the message over.
 */
export interface Lease {
  verdict: 'process' | 'duplicate' | 'in_progress' | 'reconcile';
  fence: number | null;
  /** Records that the side effect happened. */
  complete(client: ClientBase | Pool, outcome?: string): Promise<void>;
  /** Records that the side effect certainly did not happen, so that it can be tried again. */
  fail(client: ClientBase | Pool, error: unknown): Promise<void>;
  /** Keeps the message for `leaseMs` from now. */
  extend(client: ClientBase | Pool, leaseMs: number): Promise<void>;
}

/**
 * Claims a message. Call this first in the transaction that handles it.
 *
 * @returns false if the message was already handled.
 * @throws RejectedError if it must not be acknowledged.
 */
export async function claim(client: Transaction, name: Inbox | string, message: Message): Promise<boolean> {
  if (autocommits(client))
    throw new Error("a claim must commit with the handler's work: call it in a transaction");
  return shouldProcess(await fetch(asQueryable(client), claimStatement(claimOf(asInbox(name), message))));
}

/**
 * Commits a lease on a message whose side effect is outside the database. The default lease is a minute.
 *
 * @throws MismatchError
 */
export async function begin(
  client: ClientBase | Pool,
  inbox: Inbox | string,
  message: Message,
  leaseMs = 60_000,
): Promise<Lease> {
  if (typeof client?.query !== 'function') throw unexpected('a pg client or pool', client);
  if ('getTransactionStatus' in client && client.getTransactionStatus() === 'T') {
    throw new Error('a lease must be committed before the side effect: end the open transaction first');
  }
  const { consumer, source = '' } = asInbox(inbox);
  const key = [consumer, validId(message), source];
  const query = onPrimary(`select verdict, fence::int
    from postrider.inbox_begin($1, $2, $3, content_sha256 => decode($4, 'hex'), lease => $5)`);
  const { verdict, fence } = (await client.query(query, [...key, hash(message), interval(leaseMs)])).rows[0];
  shouldProcess(verdict);
  const update = async (on: ClientBase | Pool, call: string, argument: string, value?: string) => {
    const text = `select postrider.${call}($1, $2, source => $3, fence => $4, ${argument} => $5)`;
    await on.query(onPrimary(text), [...key, fence, value]);
  };
  return {
    verdict,
    fence,
    complete: (on, outcome) => update(on, 'inbox_complete', 'outcome', outcome),
    fail: (on, error) => update(on, 'inbox_fail', 'error', describeFailure(error)),
    extend: (on, ms) => update(on, 'inbox_extend', 'lease', interval(ms)),
  };
}
