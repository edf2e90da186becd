/** Runs handlers in inbox transactions, and decides what becomes of each message. */

import { randomUUID } from 'node:crypto';
import type { ClientBase } from 'pg';
import type { Calls } from './calls';
import { causedBy } from './causation';
import { fetch, isConflict, Pipelined, type Queryable, sqlstate } from './database';
import { describe, describeFailure, EarlyError, MismatchError, PoisonError, RejectedError } from './errors';
import {
  ANY_ISOLATION,
  aggregateOf,
  type Claim,
  checkedPosition,
  claimOf,
  claimStatement,
  type Delivered,
  type Inbox,
  type Outcome,
  positionOf,
  shouldProcess,
  usableId,
} from './inbox';
import { lend } from './lending';
import type { Settings } from './options';
import { decodeMessage } from './properties';
import type { Reporter } from './report';
import { backoffMs } from './retry';
import type { Deferral, Job } from './scheduler';
import { inSpan } from './tracing';
import { type Failure, GUARD, handleAll, Progress, ROLLBACK } from './transaction';

/** Writes through its second argument, and neither commits nor rolls back. */
export type Handler<T = ClientBase> = (message: Delivered, database: T) => Promise<unknown>;

/** Leaves the transaction of a claim whose verdict was `defer`. */
const DEFER = new Error('the aggregate has deferred messages');

/** These errors concern the message's own id or sequence number, so waiting does not help. */
const UNCLAIMABLE = /^(22P0[25]|22021|22003|PR00[45])$/;

const ENDED = 'the handler committed or rolled back, and may have written outside the transaction';

/** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
const CONFLICTS_BEFORE_ALONE = 5;
/** Further conflicts count as failures, so that a handler that always causes one is parked in the end. */
const FREE_CONFLICTS = 50;
/** For how long batches take turns after one of them had a conflict. */
const TURNS_MS = 30_000;
/** The SQLSTATEs that earlier handlers of a batch can cause: two timeouts, and an existing temporary table. */
const INTERFERENCE = ['55P03', '57014', '42P07'];

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Attempts<T> {
  /** Whether `postrider.inbox_guard` is missing or cannot be used. */
  private avoidOneCall = false;
  /** Whether the inbox is too old for other isolation levels. */
  private readCommitted = false;
  private turnsUntil = 0;
  private readonly limit: number;
  private readonly earlyWaitMs: number;
  /** Whether a message that cannot be handled now is deferred, instead of being retried in memory or rejected. */
  private readonly defers: boolean;

  /** @param concurrent Whether other handlers may be running in this process. */
  constructor(
    private readonly inbox: Inbox,
    private readonly calls: Calls<T>,
    private readonly reporter: Reporter,
    private readonly options: Settings,
    private readonly concurrent: boolean,
  ) {
    const { attempts = 8, earlyWaitMs = 5000 } = options;
    if (!(attempts >= 1 && earlyWaitMs >= 0)) {
      throw new TypeError('attempts must be at least 1, and times between 0 and 24 days');
    }
    [this.limit, this.earlyWaitMs] = [Math.min(Math.ceil(attempts), 2 ** 31 - 1), earlyWaitMs];
    this.defers = options.retryForMs != null;
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  async check(): Promise<void> {
    const trial = claimOf(this.inbox, { id: randomUUID(), body: Buffer.alloc(0) }, this.defers);
    await this.transact(trial, new Progress(), false, () => Promise.reject(ROLLBACK));
  }

  /**
   * Makes one attempt. A job is left with an outcome, a rejection, a deferral or the time of its next try. Jobs of
   * a batch can also be left unchanged.
   */
  async run(jobs: Job[], handler: Handler<T>): Promise<void> {
    const [first, started] = [jobs[0] as Job, performance.now()];
    first.tried = true;
    let claim: Claim;
    try {
      claim = this.claimOf(first);
    } catch (error) {
      if (!(error instanceof PoisonError)) throw error;
      this.reject(first, error);
      return this.report(first, 0);
    }
    const unwatch = this.calls.watch();
    let failed: Job | undefined;
    let reached = true;
    try {
      const needsNote = first.message.redelivered && !first.noted && !first.taken;
      if (!needsNote || (await this.noteStart(first, claim)))
        failed = await this.handle(jobs, claim, handler);
      first.outages = 0;
    } catch (error) {
      reached = this.afterError(jobs, error);
    } finally {
      unwatch();
    }
    if (reached) this.reporter.health?.clear('database');
    const ms = (performance.now() - started) / jobs.filter((job) => job.tried).length;
    for (const job of jobs) {
      if (job.outcome || job.rejection || job.deferral || job === failed) this.report(job, ms);
    }
  }

  /** Returns whether a rejected job may leave its queue. If not, this sets the time of its next try. */
  async prepareRejection(job: Job): Promise<boolean> {
    try {
      await this.setBaseline(job);
      return true;
    } catch (error) {
      this.reporter.outage(job, error);
      return false;
    }
  }

  /** Keeps a shutdown from being counted as a crash. */
  async abandon(jobs: Iterable<Job>): Promise<void> {
    try {
      for (const job of jobs) await this.cancelNote(job);
    } catch (error) {
      this.reporter.warn(`the shutdown may count as an attempt: ${describe(error)}`);
    }
  }

  /** Throws `PoisonError` if the message cannot be claimed. */
  private claimOf({ message, taken }: Job): Claim {
    const claim = claimOf(this.inbox, message, this.defers);
    if (!taken) return claim;
    // The message was stored without its number, so the inbox would not refuse it again.
    if (checkedPosition(this.inbox, message) && !positionOf(this.inbox, message)) {
      throw new PoisonError('aggregate_seq must be at least 1, and the aggregate at most 1000 bytes long');
    }
    return {
      ...claim,
      source: taken.source,
      aggregate: taken.aggregate,
      seq: taken.seq,
      taken: taken.number,
    };
  }

  /** Claims a message in a new transaction and calls `work`. Returns whether it committed. */
  private async transact(
    claim: Claim,
    progress: Progress,
    takeTurn: boolean,
    work: (transaction: T, sql: Queryable) => Promise<void>,
  ): Promise<boolean> {
    const { readCommitted } = this;
    try {
      await this.calls.database(async (transaction, sql) => {
        // An ORM needs a round trip for each statement of the setup.
        progress.oneCall = !(sql instanceof Pipelined || this.avoidOneCall || readCommitted || takeTurn);
        const [source, setup] = progress.oneCall
          ? [`postrider.inbox_guard(${this.calls.process}, ${this.calls.timeoutMs})`, []]
          : [
              ANY_ISOLATION,
              [...this.calls.setup(readCommitted), ...(takeTurn ? [this.turn()] : []), ...GUARD],
            ];
        const verdict = await fetch(sql, claimStatement(claim, source), setup);
        if (verdict === 'defer') throw DEFER;
        shouldProcess(verdict);
        // A `Database` may repeat the transaction by itself.
        progress.verdicts.splice(0, Infinity, verdict as Outcome);
        progress.failure = undefined;
        await work(transaction, sql);
      });
      return true;
    } catch (error) {
      if (error === ROLLBACK) return false;
      if (progress.verdicts.length > 0 || !this.fallBack(error, progress.oneCall, readCommitted)) throw error;
    }
    return this.transact(claim, progress, takeTurn, work);
  }

  /** Returns whether a claim that has failed can succeed with another setup, and selects that. */
  private fallBack(error: unknown, oneCall: boolean, readCommitted: boolean): boolean {
    if (sqlstate(error) === 'PR001' && !readCommitted) {
      this.readCommitted = true;
      this.reporter.warnOnce(
        'handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too ' +
          'old: run `postrider init --inbox` and restart the consumer',
      );
      return true;
    }
    // A function cannot override a role's default_transaction_read_only.
    const isReadOnly = sqlstate(error) === '25006';
    this.avoidOneCall = oneCall && (isReadOnly || this.calls.isMissing('inbox_guard', error));
    return this.avoidOneCall;
  }

  /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
  private async handle(jobs: Job[], claim: Claim, handler: Handler<T>): Promise<Job | undefined> {
    const [progress, { signal }] = [new Progress(), this.options];
    const takeTurn = jobs.length > 1 && performance.now() < this.turnsUntil;
    let committed = false;
    try {
      committed = await this.transact(claim, progress, takeTurn, async (transaction, sql) => {
        // This worker may have been waiting for a connection or a lock.
        if (this.concurrent && signal?.aborted) throw ROLLBACK;
        const handle = (job: Job) => this.invoke(handler, job, transaction);
        await handleAll(sql, jobs, (job) => this.claimOf(job), handle, progress, signal);
      });
    } catch (cause) {
      if (!progress.failure) {
        if (jobs[1]?.tried) return this.split(cause);
        if (cause instanceof RejectedError) await this.cancelNote(jobs[0] as Job);
        if (progress.verdicts[0] !== 'process') throw cause;
        // The commit failed.
        progress.failure = { cause, state: /^($|08|57P)/.test(sqlstate(cause)) ? 'lost' : 'open' };
      }
    }
    if (progress.failure) return this.afterFailure(jobs, progress.verdicts.length - 1, progress.failure);
    for (const [index, verdict] of committed ? progress.verdicts.entries() : []) {
      const job = jobs[index] as Job;
      if (verdict === 'stale') await this.cancelNote(job);
      [job.outcome, job.noted] = [verdict, false];
    }
    return undefined;
  }

  private invoke(handler: Handler<T>, job: Job, transaction: T): Promise<unknown> {
    // A copy made from the stored form is exactly what a retry would get, and the handler may change it.
    const message = this.defers ? decodeMessage(job.properties, Buffer.from(job.message.body)) : job.message;
    const handle = () =>
      inSpan(this.inbox.consumer, this.options.queue ?? '', message, () =>
        causedBy(message, () => lend(transaction, (lent) => handler(message, lent))),
      );
    return this.reporter.metrics?.measure(handle) ?? handle();
  }

  /** Decides whether a handler's failure counts as an attempt. Returns its job if it does. */
  private async afterFailure(
    jobs: Job[],
    index: number,
    { cause, state }: Failure,
  ): Promise<Job | undefined> {
    const job = jobs[index] as Job;
    const text = state === 'ended' ? `${ENDED}: ${describeFailure(cause)}` : describeFailure(cause);
    job.error = cause;
    // A handler can give up because the loop is stopping.
    if (state !== 'ended' && this.options.signal?.aborted) return undefined;
    if (state === 'lost' && !job.lost) {
      // This is probably an outage. The handler is blamed if it recurs while the database works.
      this.reporter.warnAbout(job, `lost the database connection, retrying: ${text}`, cause);
      [job.lost, job.due] = [true, performance.now() + backoffMs(1, 5000)];
      return undefined;
    }
    if (state !== 'ended' && !(cause instanceof PoisonError)) {
      if (isConflict(cause) && job.conflicts < FREE_CONFLICTS) return this.afterConflict(jobs, job, cause);
      if (index > 0 && INTERFERENCE.includes(sqlstate(cause))) return this.split(cause);
    }
    if (sqlstate(cause) === '23505') this.reporter.metrics?.count('unique_violations');
    // Another attempt could repeat what the handler wrote outside the transaction.
    if (state === 'ended') this.reject(job, new PoisonError(text, { cause }));
    else if (cause instanceof PoisonError) this.reject(job, cause);
    if (this.defers) {
      job.deferral ??= { reason: 'failed', error: text };
      this.reporter.warnAbout(job, `failure: ${text}`, cause);
      return job;
    }
    // The earlier messages of a batch were rolled back too, and the baseline must not pass them.
    for (const earlier of jobs.slice(0, index + 1)) {
      if (aggregateOf(earlier.message) === aggregateOf(job.message)) await this.setBaseline(earlier);
    }
    const counted = await this.calls.call([
      `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
       from postrider.inbox_record_failure($1::text, $2::text, $3::text, $4::text)`,
      [this.inbox.consumer, job.message.id, text, this.inbox.source ?? ''],
    ]);
    const [attempts = 0, since = 0] = counted.split(' ').map(Number);
    job.noted = false;
    if (!counted) {
      // Another copy was completed in the meantime.
      if (!job.rejection) job.outcome = 'duplicate';
    } else if (job.rejection || attempts >= this.limit) {
      job.rejection ??= new RejectedError(text, { cause });
      Object.assign(job.rejection, { attempts, firstFailedAt: new Date(since * 1000) });
    } else {
      this.reporter.warnAbout(job, `failure ${attempts}: ${text}`, cause);
      job.due = performance.now() + backoffMs(attempts, 30_000);
    }
    return job;
  }

  private afterConflict(jobs: Job[], job: Job, error: unknown): undefined {
    job.alone ||= job.conflicts + 1 >= CONFLICTS_BEFORE_ALONE;
    job.due = performance.now() + backoffMs(++job.conflicts, 5000) / 10;
    if (jobs.length > 1) this.split(error);
  }

  /** Deals with an error of a batch that costs no attempt. The jobs that it reached are now `tried`. */
  private split(error: unknown): undefined {
    this.reporter.warn(`a batch failed, so its messages are handled singly: ${describe(error)}`);
    // Concurrent batches that update the same rows would deadlock again and again.
    if (isConflict(error)) this.turnsUntil = performance.now() + TURNS_MS;
  }

  /** Deals with an error that did not come from the handler. Returns whether the database is usable. */
  private afterError(jobs: Job[], error: unknown): boolean {
    const [job, now] = [jobs[0] as Job, performance.now()];
    job.error = error;
    if (error instanceof MismatchError) this.reporter.metrics?.count('mismatches');
    if (error instanceof EarlyError) this.reporter.metrics?.count('early');
    if (error === DEFER) {
      job.deferral = { reason: null, error: null };
    } else if (error instanceof EarlyError && !this.defers) {
      job.earlySince ??= now;
      job.due = now + 100;
      if (now - job.earlySince >= this.earlyWaitMs) job.rejection = error;
    } else if (error instanceof RejectedError) {
      this.reject(job, error);
    } else if (UNCLAIMABLE.test(sqlstate(error))) {
      this.reject(job, Object.assign(new PoisonError(describe(error), { cause: error }), { attempts: 1 }));
    } else if (isConflict(error)) {
      this.afterConflict(jobs, job, error);
    } else {
      this.reporter.outage(job, error);
      return false;
    }
    return true;
  }

  /** Decides that a job is not tried again in memory. */
  private reject(job: Job, rejection: RejectedError): void {
    // With deferred messages, only crashes can exhaust a delivery.
    const reason: Deferral['reason'] = rejection.reason === 'exhausted' ? 'crashed' : rejection.reason;
    if (this.defers) job.deferral = { reason, error: describe(rejection) };
    else job.rejection = rejection;
  }

  /** Keeps the next number from becoming the aggregate's baseline, which would make this message stale. */
  private async setBaseline(job: Job): Promise<void> {
    const position =
      job.hasBaseline || this.inbox.startAtOne ? undefined : positionOf(this.inbox, job.message);
    if (!position) return;
    try {
      await this.calls.call([
        'select postrider.inbox_set_baseline($1::text, $2::text, $3::text, $4::text::bigint, $5::text)::text',
        [
          this.inbox.consumer,
          usableId(job.message),
          position.aggregate,
          position.seq,
          this.inbox.source ?? '',
        ],
      ]);
    } catch (error) {
      if (!UNCLAIMABLE.test(sqlstate(error)) && !this.calls.isMissing('inbox_set_baseline', error))
        throw error;
    }
    job.hasBaseline = true;
    this.reporter.health?.clear('database');
  }

  /** Makes the attempt count even if the process dies. Returns whether the handler may run now. */
  private async noteStart(job: Job, { consumer, id, source, aggregate }: Claim): Promise<boolean> {
    await this.setBaseline(job);
    const alone = job.alone || !this.concurrent;
    const start = this.defers
      ? `inbox_start_in_order($1::text, $2::text, $4::text, ${alone}, $3::text)`
      : `inbox_start_attempt($1::text, $2::text, ${this.limit}, ${alone}, $3::text)`;
    let answer: string;
    try {
      answer = await this.calls.call([
        `select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint, last_error)
         from postrider.${start}`,
        this.defers ? [consumer, id, source, aggregate] : [consumer, id, source],
      ]);
    } catch (error) {
      if (!this.defers && this.calls.isMissing('inbox_start_attempt', error)) return true;
      throw error;
    }
    const [verdict, attempts, since, text] = answer.split('|');
    if (verdict === 'defer') throw DEFER;
    if (verdict === 'exhausted') {
      const history = { attempts: Number(attempts), firstFailedAt: new Date(Number(since) * 1000) };
      this.reject(job, Object.assign(new RejectedError(text), history));
    }
    job.alone ||= verdict === 'alone';
    job.noted = verdict === 'start';
    return job.noted;
  }

  private async cancelNote(job: Job): Promise<void> {
    if (!job.noted) return;
    const key = [this.inbox.consumer, job.message.id, this.inbox.source ?? ''];
    await this.calls.call(['select postrider.inbox_cancel_attempt($1::text, $2::text, $3::text)::text', key]);
    job.noted = false;
  }

  /** Waits for the other batches of this consumer that have taken this lock, in any process. */
  private turn(): string {
    const name = Buffer.from(this.inbox.consumer).toString('hex');
    return `select pg_advisory_xact_lock(1886352245, hashtext('${name}'))::text`;
  }

  /** The outcome of a deferral is reported when it has been stored. */
  private report(job: Job, ms: number): void {
    job.ms = ms;
    if (job.rejection || job.deferral) [job.alone, job.due] = [false, 0];
    if (!job.deferral) this.reporter.outcome(job, job.outcome ?? job.rejection?.reason ?? 'retry');
  }
}
