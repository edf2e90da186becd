/** Checks the id and the position of a message, and builds the statements that claim it. */

import { hash as digest } from 'node:crypto';
import type { Statement } from '../database/sql';
import { type Limits, SERVER_GRACE_MS } from '../deadlines/setup';
import { EarlyError, MismatchError, PoisonError } from '../model/errors';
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
  return text.toWellFormed().replaceAll('\0', '\uFFFD');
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

/** Claims a message in the application's transaction, at any isolation level, and returns the verdict. */
export function claimStatement({ consumer, id, source, aggregate, seq, startAtOne, hash }: Claim): Statement {
  return [
    `select postrider.inbox_claim($1::text, $2::text, $3::text, null, $4::text, $5::text::bigint,
      $6::text::boolean, decode($7::text, 'hex')) as verdict from set_config('postrider.any_isolation', 'on', true)`,
    [consumer, id, source, aggregate, seq, `${startAtOne}`, hash],
  ];
}

/**
 * Sets the limits and the guard of a handler's transaction, and claims its first message. It returns the verdict and
 * the ticket.
 *
 * @param takeTurn Whether to wait for the other batches of this consumer that take turns, in any process.
 */
export function claimFirst(claim: Claim, { statementMs, handlerMs }: Limits, takeTurn: boolean): Statement {
  const { queue, isSerial } = claim.origin as Origin;
  const { consumer, source, startAtOne, id, hash, aggregate, seq, taken = null } = claim;
  const idleMs = handlerMs + SERVER_GRACE_MS;
  return [
    `select postrider.inbox_claim_guarded($1::text, ${isSerial}, $2::text, $3::text, ${startAtOne}, $4::text, $5::text,
      $6::text, $7::text::bigint, $8::text::bigint, ${takeTurn}, ${statementMs}, ${statementMs}, ${idleMs})`,
    [queue, consumer, source, id, hash, aggregate, seq, taken],
  ];
}

/** Claims the other messages of a batch, up to the first that cannot be handled now, and returns their verdicts. */
export function claimOthers(claims: Claim[]): Statement {
  const { origin, consumer, source, startAtOne } = claims[0] as Claim;
  const { queue, isSerial } = origin as Origin;
  const messages = claims.map(({ id, hash, aggregate, seq }) => ({ id, hash, aggregate, seq }));
  return [
    `select postrider.inbox_claim_batch($1::text, ${isSerial}, $2::text, $3::text, ${startAtOne}, $4::text)`,
    [queue, consumer, source, JSON.stringify(messages)],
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
  return digest('sha256', body);
}
