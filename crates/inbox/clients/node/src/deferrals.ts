/** Calls the functions of inbox_deferred.sql, which has the rules for deferred messages. */

import type { Calls } from './calls';
import { interval, isConflict, sqlstate } from './database';
import { describe } from './errors';
import { aggregateOf, type Inbox, positionOf, storable, usableId } from './inbox';
import { decodeMessage } from './properties';
import type { Reporter } from './report';
import { Job, type Taken } from './scheduler';

/** A thousand years. PostgreSQL's timestamps would overflow long before `Infinity`. */
const LONGEST_MS = 1000 * 365 * 86_400_000;

/** The database's encoding cannot represent a text. */
const UNTRANSLATABLE = ['22P05', '22021'];
const LOCK_TIMEOUT = '55P03';

const FULL =
  'the consumer has reached its limit of deferred messages, and takes no others until there is room: ' +
  'see `postrider inbox list`, or raise the limit in postrider.inbox_limit';

const DEFER = `select postrider.inbox_defer($1::text, $2::text, decode($3::text, 'base64'),
  decode($4::text, 'base64'), $5::text::interval, $6::text, $7::text, $8::text, $9::text, $10::text,
  $11::text::bigint)`;

const TAKE = `select json_build_object('verdict', verdict, 'bookmark', bookmark, 'number', number::text,
    'attempt', attempt::text, 'source', source, 'id', message_id, 'aggregate', aggregate, 'seq', seq::text,
    'properties', encode(properties, 'base64'), 'body', encode(body, 'base64'))::text
  from postrider.inbox_take($1::text, $2::text, $3::text::boolean, $4::text)`;

const SETTLE = `select postrider.inbox_settle($1::text::bigint, $2::text::bigint, $3::text::interval, $4::text,
  $5::text)`;

type NoJob = 'idle' | 'again' | 'alone' | 'slow';

interface TakeResult extends Taken {
  verdict: NoJob | 'retry';
  bookmark: string;
  properties: string;
  body: string;
}

export class Deferrals<T> {
  private readonly retryFor: string;
  private bookmark: string | null = null;
  /** The jobs whose last store has returned `full`. */
  private readonly refused = new Set<Job>();

  constructor(
    private readonly inbox: Inbox,
    private readonly queue: string,
    retryForMs: number,
    private readonly calls: Calls<T>,
    private readonly reporter: Reporter,
  ) {
    if (!(typeof retryForMs === 'number' && retryForMs > 0)) {
      throw new TypeError('retryForMs must be a positive number of milliseconds');
    }
    if (typeof queue !== 'string' || Buffer.byteLength(queue) > 255 || queue.includes('\0')) {
      throw new TypeError('queue must be a text of at most 255 bytes');
    }
    this.retryFor = interval(Math.ceil(Math.min(retryForMs, LONGEST_MS)));
  }

  /** Tries once to store a delivery. The job is then stored, or has an outcome or the time of its next try. */
  async store(job: Job): Promise<void> {
    const { message, deferral } = job;
    const [body, properties] = [message.body, job.properties].map((it) => Buffer.from(it).toString('base64'));
    const [id, aggregate] = [usableId(message), aggregateOf(message)];
    const seq = positionOf(this.inbox, message)?.seq ?? null;
    const defer = (error: string | null, named = true) =>
      this.calls.call([
        DEFER,
        [
          ...[this.inbox.consumer, named ? id : null, body ?? '', properties ?? '', this.retryFor],
          ...[deferral?.reason ?? null, error, this.queue, this.inbox.source ?? ''],
          ...[named && aggregate !== null ? storable(aggregate) : null, seq],
        ],
      ]);
    const state = await this.write(job, defer, (error) => defer(error, false));
    if (state === undefined) return;
    job.noted = false;
    this.setFull(job, state === 'full');
    if (state === 'full') {
      job.due = performance.now() + 1000;
    } else if (state === 'duplicate' || state === 'stale') {
      job.outcome = state;
      this.reporter.outcome(job, state);
    } else {
      job.stored = true;
      this.reporter.metrics?.count('deferred');
      this.reportState(job, state);
    }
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
      job = new Job({ id: taken.id, body: content }, taken);
      job.deferral = { reason: 'poison', error: `cannot decode the stored properties: ${describe(error)}` };
    }
    job.alone = alone;
    return job;
  }

  /** Tries once to end an attempt from `take`. Returns false, and sets the time of the next try, if it cannot. */
  async settle(job: Job, { number, attempt }: Taken): Promise<boolean> {
    const values = [number, attempt, this.retryFor, job.deferral?.reason ?? null];
    const state = await this.write(job, (error) => this.calls.call([SETTLE, [...values, error]]));
    if (state === undefined) return false;
    // An outcome has been reported already, and a shutdown has none.
    if (job.deferral && state === 'handled') this.reporter.outcome(job, 'duplicate');
    else if (job.deferral) this.reportState(job, state);
    return true;
  }

  /** Forgets a job that its caller has given up. */
  abandon(job: Job): void {
    this.setFull(job, false);
  }

  /** Makes a call with the job's error text, or with less if the database cannot represent that. */
  private async write(
    job: Job,
    call: (error: string | null) => Promise<string>,
    lastResort?: (error: string) => Promise<string>,
  ): Promise<string | undefined> {
    const text = job.deferral?.error?.slice(0, 10_000) ?? null;
    const ascii = () => text?.replace(/[^ -~\n]/g, '?') ?? null;
    const ifUntranslatable = (next: () => Promise<string> | undefined) => (error: unknown) =>
      (UNTRANSLATABLE.includes(sqlstate(error)) && next()) || Promise.reject(error);
    try {
      const state = await call(text)
        .catch(ifUntranslatable(() => call(ascii())))
        .catch(
          ifUntranslatable(() =>
            lastResort?.("the database's encoding cannot represent the id or aggregate"),
          ),
        );
      job.outages = 0;
      this.reporter.health?.clear('database');
      return state;
    } catch (error) {
      if (sqlstate(error) === LOCK_TIMEOUT || isConflict(error)) {
        // Only this aggregate is affected, so the other workers go on.
        this.reporter.warnAbout(job, `its deferred messages are locked, retrying: ${describe(error)}`);
        job.due = performance.now() + 1000;
      } else {
        this.reporter.outage(job, error);
      }
      return undefined;
    }
  }

  private setFull(job: Job, full: boolean): void {
    job.full = full;
    if (full && this.refused.size === 0) {
      this.reporter.warnAbout(job, FULL);
      this.reporter.health?.set('full', FULL);
    }
    if (full) this.refused.add(job);
    else if (this.refused.delete(job) && this.refused.size === 0) this.reporter.health?.clear('full');
  }

  private reportState(job: Job, state: string): void {
    const { reason, error } = job.deferral ?? {};
    if (state === 'stopped') {
      const why = error ?? 'it cannot be handled';
      this.reporter.warnAbout(job, `stopped until an operator acts, see \`postrider inbox list\`: ${why}`);
      this.reporter.outcome(job, 'stopped');
    } else {
      const failed = state === 'retrying' && (reason === 'failed' || reason === 'early');
      this.reporter.outcome(job, failed ? 'retry' : 'deferred');
    }
  }
}
