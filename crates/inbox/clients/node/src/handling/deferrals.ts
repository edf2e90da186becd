/** Calls the functions of inbox_deferred.sql, which has the rules for deferred messages. */

import { interval, type Statement } from '../database/sql';
import type { Calls } from '../deadlines/calls';
import { describe } from '../model/errors';
import type { Inbox } from '../model/message';
import { aggregateOf, positionOf, storable, usableId } from './claims';
import { Job, type Taken } from './job';
import { decodeMessage, encodeProperties } from './properties';
import type { Kind, Result } from './result';
import { Store } from './store';

/** A thousand years. PostgreSQL's timestamps would overflow long before `Infinity`. */
const LONGEST_MS = 1000 * 365 * 86_400_000;

const DEFER = `select postrider.inbox_defer($1::text, $2::text, decode($3::text, 'base64'),
  decode($4::text, 'base64'), $5::text::interval, $6::text, $7::text, $8::text, $9::text, $10::text,
  $11::text::bigint) from set_config('postrider.may_hold', 'on', true)`;

/** The server resolves the last name when it parses the query, so no attempt starts on an inbox that is too old. */
const TAKE = `select json_build_object('verdict', verdict, 'bookmark', bookmark, 'number', number::text,
    'attempt', attempt::text, 'source', source, 'id', message_id, 'aggregate', aggregate, 'seq', seq::text,
    'properties', encode(properties, 'base64'), 'body', encode(body, 'base64'))::text
  from postrider.inbox_take($1::text, $2::text, $3::text::boolean, $4::text)
  where 'postrider.inbox_claim_guarded'::regproc is not null`;

const SETTLE = `select postrider.inbox_settle($1::text::bigint, $2::text::bigint, $3::text::interval, $4::text,
  $5::text) from set_config('postrider.serial', $6::text, true)`;

type NoJob = 'idle' | 'again' | 'alone' | 'slow';

interface TakeResult extends Taken {
  verdict: NoJob | 'retry';
  bookmark: string;
  properties: string;
  body: string;
}

/** The deferred messages of one consumer and queue. */
export class Deferrals<T> extends Store<T> {
  private readonly retryFor: string;
  private bookmark: string | null = null;

  /** @param isSerial Whether retries and deliveries exclude each other, so that failing retries have to take turns. */
  constructor(
    inbox: Inbox,
    calls: Calls<T>,
    readonly queue: string,
    retryForMs: number,
    private readonly isSerial: boolean,
  ) {
    super(inbox, calls);
    if (!(typeof retryForMs === 'number' && retryForMs > 0)) {
      throw new TypeError('retryForMs must be a positive number of milliseconds');
    }
    if (typeof queue !== 'string' || Buffer.byteLength(queue) > 255 || queue.includes('\0')) {
      throw new TypeError('queue must be a text of at most 255 bytes');
    }
    this.retryFor = interval(Math.ceil(Math.min(retryForMs, LONGEST_MS)));
  }

  /** Starts an attempt at a message that is due, or returns the reason why there is none. */
  async take(alone: boolean): Promise<Job | NoJob> {
    const answer = await this.calls.call([
      TAKE,
      [this.inbox.consumer, this.queue, `${alone}`, this.bookmark],
    ]);
    const { verdict, bookmark, properties, body, ...taken }: TakeResult = JSON.parse(answer);
    this.bookmark = bookmark;
    if (verdict !== 'retry') return verdict;
    const [text, content] = [Buffer.from(properties, 'base64').toString(), Buffer.from(body, 'base64')];
    let job: Job;
    try {
      job = new Job({ ...decodeMessage(text, content), id: taken.id }, taken);
    } catch (error) {
      const defect = `cannot decode the stored properties: ${describe(error)}`;
      job = new Job({ id: taken.id, body: content }, { ...taken, defect });
    }
    job.history.alone = alone;
    return job;
  }

  /** Performs the step `store`, which also removes the note of the attempt. */
  async save(job: Job): Promise<Result> {
    const text = job.step.cause?.text?.slice(0, 10_000) ?? '';
    const state = await (job.taken ? this.settle(job, job.taken, text) : this.defer(job, text));
    job.noted = false;
    return { kind: state as Kind };
  }

  /** Returns a warning about deferred messages that this consumer will not retry, or an empty text. */
  stranded(): Promise<string> {
    const values = [this.inbox.consumer, this.queue];
    return this.calls.call(['select postrider.inbox_stranded($1::text, $2::text)', values]);
  }

  /** Makes the messages that were deferred under the name of a partition belong to the queue itself. */
  async adoptPartitions(): Promise<void> {
    const values = [this.inbox.consumer, this.queue];
    await this.calls.call(['select postrider.inbox_adopt_partitions($1::text, $2::text)::text', values]);
  }

  /** Stores a delivery. */
  private defer(job: Job, text: string): Promise<string> {
    const { message, step } = job;
    const content = [message.body, encodeProperties(message)].map((it) => Buffer.from(it).toString('base64'));
    const seq = positionOf(this.inbox, message)?.seq ?? null;
    const defer = (error: string, id = usableId(message), aggregate = aggregateOf(message)): Statement => [
      DEFER,
      [
        ...[this.inbox.consumer, id, ...content, this.retryFor, step.reason ?? null, error || null],
        ...[this.queue, this.inbox.source ?? '', aggregate && storable(aggregate), seq],
      ],
    ];
    const nameless = defer("the database's encoding cannot represent the id or aggregate", null, null);
    return this.calls.callWithContent([defer(text), defer(asAscii(text)), nameless], { needsProof: true });
  }

  /** Ends a retry. This needs no proof, because the message stays in the database if the transaction is lost. */
  private settle({ step }: Job, { number, attempt }: Taken, text: string): Promise<string> {
    const values = [number, attempt, this.retryFor, step.reason ?? null];
    const settle = (error: string): Statement => [
      SETTLE,
      [...values, error || null, this.isSerial ? 'on' : 'off'],
    ];
    return this.calls.callWithContent([settle(text), settle(asAscii(text))]);
  }
}

function asAscii(text: string): string {
  return text.replace(/[^ -~\n]/g, '?');
}
