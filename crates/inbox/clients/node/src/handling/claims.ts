/** Checks the id and the position of a message, and builds the statements that claim it. */

import { createHash } from 'node:crypto';
import type { Statement } from '../database/sql';
import { EarlyError, MismatchError, PoisonError, wellFormed } from '../model/errors';
import type { Inbox, Message } from '../model/message';

export function asInbox(given: Inbox | string): Inbox {
  const inbox = typeof given === 'string' ? { consumer: given } : given;
  // The database would raise the same error as for a bad message id, and every message would stop.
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

/** The name of a message's aggregate, which all Postrider libraries build in the same way. */
export function aggregateOf({ headers }: Message): string | null {
  const { aggregate_type: type, aggregate_id: id } = headers ?? {};
  // Escaping keeps ("a/b", "c") apart from ("a", "b/c").
  return type == null || id == null ? null : `${String(type).replace(/[\\/]/g, '\\$&')}/${id}`;
}

/** Replaces what PostgreSQL cannot store in a text. */
export function storable(text: string): string {
  return wellFormed(text).replaceAll('\0', '\uFFFD');
}

/** A message's place in its aggregate. */
interface Position {
  aggregate: string;
  seq: string;
}

/** Returns undefined if the message's order is not checked, and throws `PoisonError` if it cannot be. */
export function checkedPosition(inbox: Inbox, message: Message): Position | undefined {
  const seq = inbox.checkSequence ? message.headers?.aggregate_seq : null;
  const aggregate = seq == null ? null : aggregateOf(message);
  if (aggregate === null) return undefined;
  if (!Number.isSafeInteger(seq)) throw new PoisonError('the aggregate_seq header is not a safe integer');
  if (aggregate.includes('\0')) throw new PoisonError('the aggregate is not valid text');
  return { aggregate, seq: `${seq}` };
}

/** Returns undefined unless the message has a position that is checked and that the inbox accepts. */
export function positionOf(inbox: Inbox, message: Message): Position | undefined {
  try {
    const position = checkedPosition(inbox, message);
    return position && +position.seq >= 1 && Buffer.byteLength(position.aggregate) <= 1000
      ? position
      : undefined;
  } catch {
    return undefined;
  }
}

/** Who makes a claim, if that is a loop or a processor. */
interface Origin {
  queue: string;
  /** Whether retries and deliveries exclude each other, in all processes. */
  isSerial: boolean;
}

/** The arguments of a claim. */
export interface Claim {
  consumer: string;
  id: string;
  source: string;
  hash: string;
  aggregate: string | null;
  seq: string | null;
  startAtOne: boolean;
  /** With it, the claim respects deferred messages. */
  origin?: Origin;
  /** The number of the deferred message that is retried. */
  taken?: string;
}

/** Throws `PoisonError` if the message cannot be claimed. */
export function claimOf(inbox: Inbox, message: Message, origin?: Origin): Claim {
  const [consumer, source] = [inbox.consumer, inbox.source ?? ''];
  const [id, position] = [validId(message), checkedPosition(inbox, message)];
  const name = origin && !position ? aggregateOf(message) : null;
  const { aggregate, seq } = position ?? { aggregate: name && storable(name), seq: null };
  const startAtOne = Boolean(inbox.startAtOne);
  return { consumer, id, source, hash: hash(message), aggregate, seq, startAtOne, origin };
}

/** A source for `claimStatement` that allows the claim at every isolation level. */
export const ANY_ISOLATION = "set_config('postrider.any_isolation', 'on', true)";

/**
 * Refuses an inbox before version 12, which added this function. The server resolves the name when it parses a
 * statement, so nothing runs on such an inbox.
 */
export const SUPPORTED_INBOX = "where 'postrider.inbox_rename_queue'::regproc is not null";

/** Claims a message and returns the verdict. `from` prepares the transaction for that. */
export function claimStatement(claim: Claim, from = ANY_ISOLATION): Statement {
  const { consumer, id, source, aggregate, seq, startAtOne, hash, origin, taken } = claim;
  const values = [consumer, id, source, aggregate, seq, `${startAtOne}`, hash];
  const shared = `$1::text, $2::text, $3::text, null, $4::text, $5::text::bigint,
    $6::text::boolean, decode($7::text, 'hex')`;
  if (!origin) return [`select postrider.inbox_claim(${shared}) as verdict from ${from}`, values];
  const call = `postrider.inbox_claim_from($8::text, ${origin.isSerial}, ${shared}${taken ? ', $9::text::bigint' : ''})`;
  return [`select ${call} as verdict from ${from}`, [...values, origin.queue, ...(taken ? [taken] : [])]];
}

/** Adds one character to a setting for each claim. A rollback to a savepoint undoes both. */
const COUNT_CLAIM =
  "set_config('postrider.claims', concat(current_setting('postrider.claims', true), '.'), true) <> ''";

/** Prepares the claims of one consumer. Each is made only when it is fetched from `postrider_claims`. */
export function declareClaims(claims: Claim[]): Statement {
  const first = claims[0] as Claim;
  const { queue, isSerial } = first.origin as Origin;
  const rows = claims.map(({ id, hash, aggregate, seq }) => ({ id, hash, aggregate, seq }));
  return [
    `declare postrider_claims no scroll cursor for
     select postrider.inbox_claim_from($4::text, ${isSerial}, $1::text, id, $2::text, null, aggregate, seq,
       ${first.startAtOne}, decode(hash, 'hex')) as verdict
     from json_to_recordset($3::text::json) as message (id text, hash text, aggregate text, seq bigint)
     where ${COUNT_CLAIM}`,
    [first.consumer, first.source, JSON.stringify(rows), queue],
  ];
}

/**
 * Fails if a handler has undone a claim, by rolling back to a savepoint of an earlier handler. The check passes if a
 * handler has ended the whole transaction, because the guard reports that.
 */
export function checkClaims(fetched: number): Statement {
  return [
    `select count(current_setting('postrider: a handler has rolled back the claim of a message'))::text
     from pg_cursors where name = 'postrider_claims'
     and length(current_setting('postrider.claims', true)) <> ${fetched}`,
  ];
}

export function usableId({ id }: Message): string | null {
  // amqplib replaces invalid UTF-8 with U+FFFD, which could make different ids equal.
  return !id || id.includes('\uFFFD') || id.includes('\0') ? null : id;
}

export function validId(message: Message): string {
  const id = usableId(message);
  if (id === null) throw new PoisonError('the message id is missing or is not valid text');
  return id;
}

export function hash({ body }: Message): string {
  return createHash('sha256').update(body).digest('hex');
}
