/** Inbox calls on the caller's own connection. */

import { createHash } from 'node:crypto';
import { type ClientBase, escapeLiteral, type Pool } from 'pg';
import { describe, EarlyError, MismatchError, PoisonError } from './errors';

/** A delivered message. The inbox identifies it by `id` and compares copies by `body`. */
export interface Message {
  id: string;
  body: Buffer;
  type?: string;
  headers?: Record<string, unknown>;
}

/** A consumer name with options. Functions that take an `Inbox` also accept the bare name. */
export interface Inbox {
  consumer: string;
  /** Separates senders whose message ids could collide. */
  source?: string;
  /** Handle the messages of an aggregate only in the order of their `aggregate_seq` header. */
  checkSequence?: boolean;
  /** Expect each aggregate to start at 1 instead of at the first number seen. */
  startAtOne?: boolean;
}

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
export async function claim(client: ClientBase, inbox: Inbox | string, message: Message): Promise<boolean> {
  // A pool runs each query on its own. Clients of older pg versions do not report their status.
  if ('idleCount' in client || client.getTransactionStatus?.() === 'I') {
    throw new Error("a claim must commit with the handler's work: call it on a client after BEGIN");
  }
  return shouldProcess((await client.query(claimQuery(asInbox(inbox), message))).rows[0].verdict);
}

/**
 * Commits a lease on a message whose side effect is outside the database.
 *
 * @throws MismatchError
 */
export async function begin(
  client: ClientBase | Pool,
  inbox: Inbox | string,
  message: Message,
  leaseMs = 60_000,
): Promise<Lease> {
  if ('getTransactionStatus' in client && client.getTransactionStatus() === 'T') {
    throw new Error('a lease must be committed before the side effect: end the open transaction first');
  }
  const key = keyArguments(asInbox(inbox), message);
  const query = `select verdict, fence::int from postrider.inbox_begin(${key}, ${hashArgument(message)}, lease => $1)`;
  const { verdict, fence } = (await client.query(query, [`${leaseMs} ms`])).rows[0];
  shouldProcess(verdict);
  const update = async (on: ClientBase | Pool, call: string, argument: string, value?: string) => {
    await on.query(`select postrider.${call}(${key}, fence => $1, ${argument} => $2)`, [fence, value]);
  };
  return {
    verdict,
    fence,
    complete: (on, outcome) => update(on, 'inbox_complete', 'outcome', outcome),
    fail: (on, error) => update(on, 'inbox_fail', 'error', describe(error)),
    extend: (on, ms) => update(on, 'inbox_extend', 'lease', `${ms} ms`),
  };
}

export function asInbox(given: Inbox | string): Inbox {
  const inbox = typeof given === 'string' ? { consumer: given } : given;
  // The database would raise the same error as for a bad message id, and every message would be parked.
  if (
    !inbox?.consumer ||
    [inbox.consumer, inbox.source ?? ''].some((name) => Buffer.byteLength(name) > 255)
  ) {
    throw new TypeError('the consumer name must have 1 to 255 bytes, and the source at most 255');
  }
  return inbox;
}

/** Throws for the verdicts after which a message must not be acknowledged. */
export function shouldProcess(verdict: string): boolean {
  if (verdict === 'mismatch') {
    throw new MismatchError('a message with this id and a different body was already handled');
  }
  if (verdict === 'early') throw new EarlyError('earlier messages of this aggregate are missing');
  return verdict === 'process';
}

export function claimQuery(inbox: Inbox, message: Message): string {
  const values = [keyArguments(inbox, message), hashArgument(message)];
  const { aggregate_type: type, aggregate_id: id, aggregate_seq: seq } = message.headers ?? {};
  if (inbox.checkSequence && type != null && id != null && seq != null) {
    if (!Number.isSafeInteger(seq)) throw new PoisonError('the aggregate_seq header is not a safe integer');
    // Escaping keeps ("a/b", "c") apart from ("a", "b/c"). All Postrider libraries build the same name.
    const aggregate = literal(`${String(type).replace(/[\\/]/g, '\\$&')}/${id}`);
    values.push(`aggregate => ${aggregate}, seq => ${seq}, start_at_one => ${Boolean(inbox.startAtOne)}`);
  }
  return `select postrider.inbox_claim(${values.join(', ')}) as verdict`;
}

export function recordFailureQuery(inbox: Inbox, message: Message, error: unknown): string {
  const values = `${keyArguments(inbox, message)}, error => ${literal(describe(error))}`;
  return `select attempts, first_failed_at from postrider.inbox_record_failure(${values})`;
}

function keyArguments(inbox: Inbox, { id }: Message): string {
  // amqplib replaces invalid UTF-8 with U+FFFD, which could make different ids equal.
  if (!id || id.includes('\uFFFD')) throw new PoisonError('the message id is missing or is not valid text');
  return `${literal(inbox.consumer)}, ${literal(id)}, source => ${literal(inbox.source ?? '')}`;
}

function hashArgument({ body }: Message): string {
  return `content_sha256 => decode('${createHash('sha256').update(body).digest('hex')}', 'hex')`;
}

/** Only a statement without parameters can share a round trip with BEGIN. */
function literal(text: string): string {
  if (text.includes('\0')) throw new PoisonError('the message id or the aggregate contains a NUL');
  return escapeLiteral(text);
}
