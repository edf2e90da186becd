/** Runs handlers in an inbox transaction, and says how that has ended for each message. */

import { randomUUID } from 'node:crypto';
import { types } from 'node:util';
import type { ClientBase } from 'pg';
import {
  isAboutTheMessage,
  isConflict,
  isConnectionError,
  isIdleTimeout,
  isTimeout,
} from '../database/errors';
import { RolledBackError, UnknownOutcomeError } from '../database/proof';
import { lend } from '../database/revocable';
import { Pipelined } from '../database/sql';
import { type Calls, LOCK_WAIT_MS } from '../deadlines/calls';
import { CrowdedError, DeadlineError, LimitError, type Watch } from '../deadlines/watch';
import type { Work } from '../deadlines/watchdog';
import { describe, EarlyError, MismatchError, PoisonError, readable, sqlstate } from '../model/errors';
import type { Delivered, Inbox, Outcome } from '../model/message';
import type { AttemptOptions } from '../model/options';
import { causedBy } from '../outbox/cause';
import { inSpan } from '../telemetry/tracing';
import { type Claim, checkedPosition, claimFirst, claimOf, positionOf, shouldProcess } from './claims';
import type { Deferrals } from './deferrals';
import { Job } from './job';
import { copyMessage } from './properties';
import { describeOutage, type Reporter } from './reporter';
import type { Kind, Result } from './result';
import { handleAll, ROLLBACK, SAVEPOINT, TransactionRecord } from './transaction';

/**
 * Writes through its second argument, and neither commits nor rolls back.
 *
 * `signal` is aborted when the call exceeds `handlerTimeoutMs`. Its message has then failed, and its work is rolled back.
 */
export type Handler<T = ClientBase> = (
  message: Delivered,
  database: T,
  signal: AbortSignal,
) => Promise<unknown>;

/** Leaves the transaction of a claim whose verdict was `defer`. */
const DEFER = new Error('the aggregate has deferred messages');

/** These results leave no row in the inbox that would replace the note of a started attempt. */
const UNCLAIMED: Kind[] = ['stale', 'early', 'mismatch', 'invalid', 'contended'];

const CONTENDED = 'another transaction holds this message or its aggregate';

const READ_WRITE = 'set transaction read write';
const READ_ONLY_ROLE = "select current_setting('default_transaction_read_only')";

/** For how long batches take turns after one of them had a conflict. */
const TURNS_MS = 30_000;

/** Half of the deliveries after which a quorum queue of RabbitMQ 4 drops a message by default. */
const WORN_DELIVERIES = 10;

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Attempt<T> {
  private turnsUntil = 0;
  /** Whether the role's transactions are read-only by default, which a function cannot override. */
  private hasReadOnlyRole = false;

  /** @param isSerial Whether there is one worker, so that a retry must not run beside any other call. */
  constructor(
    private readonly inbox: Inbox,
    private readonly calls: Calls<T>,
    private readonly store: Deferrals<T>,
    private readonly reporter: Reporter,
    private readonly options: AttemptOptions,
    private readonly isSerial: boolean,
  ) {}

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  async check(statementMs?: number): Promise<void> {
    const job = new Job({ id: randomUUID(), body: Buffer.alloc(0) });
    const claim = claimOf(this.inbox, job.message, { queue: this.store.queue, isSerial: false });
    const rollBack = () => Promise.reject(ROLLBACK);
    await this.transact(job, claim, new TransactionRecord(), rollBack, { statementMs });
  }

  /**
   * Returns the results of the jobs that were committed, or that of the one that has failed. A job has no result if
   * it was not reached, or was rolled back for a shutdown or for another job.
   */
  async run(jobs: Job[], handler: Handler<T>): Promise<[Job, Result][]> {
    const [first, record, started] = [jobs[0] as Job, new TransactionRecord(), performance.now()];
    const refused = (error: unknown): [Job, Result][] => [[first, beforeHandler(error)]];
    let claim: Claim;
    try {
      claim = this.claimOf(first);
    } catch (error) {
      // Any other error means that the caller has passed something that is not a message.
      if (!(error instanceof PoisonError)) throw error;
      return refused(error);
    }
    const results = await this.handle(jobs, claim, handler, record).catch(
      async (error): Promise<[Job, Result][]> => {
        const isContended = isTimeout(error) && (await this.acceptsOtherMessages());
        return isContended ? [[first, { kind: 'contended', text: CONTENDED, error }]] : refused(error);
      },
    );
    const ms = (performance.now() - started) / record.reached;
    for (const job of jobs) job.ms = ms;
    // The jobs before one whose handler has failed can form a batch again.
    if (record.failure) for (const job of jobs) job.tried = job === record.failure[0];
    const result = results[0]?.[1];
    if (result?.kind === 'conflict' && jobs.length > 1) this.split(result.error);
    if (result && UNCLAIMED.includes(result.kind))
      return this.store.cancelNote(first).then(() => results, refused);
    return results;
  }

  /** Tells a lock on one message from a locked table or an overloaded server. */
  private acceptsOtherMessages(): Promise<boolean> {
    return this.check(LOCK_WAIT_MS).then(
      () => true,
      () => false,
    );
  }

  /** Claims, handles and commits. Rejects if it has not reached a handler, or the database has left the outcome open. */
  private async handle(
    jobs: Job[],
    claim: Claim,
    handler: Handler<T>,
    record: TransactionRecord,
  ): Promise<[Job, Result][]> {
    const [first, { signal }] = [jobs[0] as Job, this.options];
    if (first.message.redelivered && !first.noted && !first.taken) {
      if (isWorn(first.message)) return [[first, { kind: 'worn' }]];
      const refusal = await this.store.noteStart(first, claim);
      if (refusal) return [[first, refusal]];
    }
    const work: Work<T> = async (transaction, watch) => {
      // This worker may have been waiting for a connection or a lock.
      if (signal?.aborted) throw ROLLBACK;
      const handle = (job: Job) => this.invoke(handler, job, transaction, watch);
      await handleAll(watch, jobs, (job) => this.claimOf(job), handle, record, signal);
    };
    const takeTurn = jobs.length > 1 && performance.now() < this.turnsUntil;
    try {
      const committed = await this.transact(first, claim, record, work, { takeTurn });
      if (committed && !record.failure) return record.claimed;
    } catch (cause) {
      if (cause instanceof LimitError) record.fail(record.lastCalled as Job, cause, 'lost');
      const isOutage = [DeadlineError, CrowdedError, UnknownOutcomeError].some((it) => cause instanceof it);
      if (isOutage && !record.failedByItself && !record.wasEnded) throw cause;
      if (!record.failure) {
        if (record.suspect === 'database') throw cause;
        if (record.suspect === 'batch') return this.split(cause);
        const isLost = isConnectionError(cause) && !(cause instanceof RolledBackError);
        record.fail(first, cause, isLost ? 'lost' : 'open');
      }
    }
    // The server's timeout comes before the library's if this process was frozen.
    if (isIdleTimeout(record.failure?.[1].error)) {
      record.fail(record.lastCalled ?? first, new LimitError(this.calls.limits), 'lost');
    }
    // A handler can give up because the loop is stopping.
    if (!record.failure || (signal?.aborted && !record.wasEnded)) return [];
    return record.failureCounts ? [record.failure] : this.split(record.failure[1].error);
  }

  /** Throws `PoisonError` if the message cannot be claimed. */
  private claimOf({ message, taken }: Job): Claim {
    const claim = claimOf(this.inbox, message, { queue: this.store.queue, isSerial: this.isSerial });
    if (!taken) return claim;
    if (taken.defect) throw new PoisonError(taken.defect);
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
    job: Job,
    claim: Claim,
    record: TransactionRecord,
    work: Work<T>,
    { takeTurn = false, statementMs = this.calls.limits.statementMs },
  ): Promise<boolean> {
    const [text, values] = claimFirst(claim, { ...this.calls.limits, statementMs }, takeTurn);
    const fullSetup = [READ_WRITE, `set local statement_timeout = ${statementMs}`];
    // An ORM needs a round trip for each statement before the claim. The wait for a turn can exceed the role's timeout.
    const ormSetup = this.hasReadOnlyRole || takeTurn ? fullSetup : [];
    try {
      await this.calls.transact(async (transaction, watch) => {
        record.hasSavepoint = watch.sql instanceof Pipelined;
        // The savepoint follows the claim, because a handler's SQL error would otherwise undo the timeouts.
        const [query, setup] = record.hasSavepoint ? [`${text};${SAVEPOINT}`, fullSetup] : [text, ormSetup];
        const verdict = await watch.fetchWithTicket([query, values], setup);
        this.reporter.health?.clear('database');
        if (verdict === 'defer') throw DEFER;
        shouldProcess(verdict);
        record.start(job, verdict as Outcome);
        await work(transaction, watch);
      });
      return true;
    } catch (error) {
      if (error === ROLLBACK) return false;
      const wasReadWrite = record.hasSavepoint || ormSetup.length > 0;
      if (record.claimed.length > 0 || wasReadWrite || sqlstate(error) !== '25006') throw error;
      // A standby causes the same error, and another setup does not help there.
      this.hasReadOnlyRole = (await this.calls.call([READ_ONLY_ROLE])) === 'on';
      if (!this.hasReadOnlyRole) throw error;
    }
    return this.transact(job, claim, record, work, { takeTurn, statementMs });
  }

  /**
   * Returns whether the handler has sent only plain statements. Rejects with its error even if ending its span or
   * recording its metrics fails too.
   */
  private async invoke(handler: Handler<T>, job: Job, transaction: T, watch: Watch): Promise<boolean> {
    const message = copyMessage(job.message); // The handler may change it.
    const call = (lent: T) =>
      watch.callHandler(async (signal) => requireFinished(await handler(message, lent, signal)));
    let isPlain = false;
    const succeed = (wasPlain: boolean) => {
      isPlain = wasPlain;
    };
    let failure: { error: unknown } | undefined;
    const remember = (error: unknown) => {
      failure = { error: readable(error) };
      throw failure.error;
    };
    const handle = () =>
      inSpan(this.inbox.consumer, this.options.queue ?? '', message, () =>
        causedBy(message, () => lend(transaction, call)).then(succeed, remember),
      );
    try {
      await (this.reporter.metrics?.measure(handle) ?? handle());
      return isPlain;
    } catch (fault) {
      if (!failure) throw readable(fault);
      if (!Object.is(fault, failure.error)) {
        this.reporter.warn(`the cleanup after a failed handler has failed too: ${describe(readable(fault))}`);
      }
      throw failure.error;
    }
  }

  /** Deals with an error of a batch that costs no attempt. The jobs that may have caused it are `tried`. */
  private split(error: unknown): [] {
    this.reporter.warn(`a batch failed, so its messages are handled singly: ${describe(error)}`);
    // Concurrent batches that update the same rows would deadlock again and again.
    if (isConflict(error)) this.turnsUntil = performance.now() + TURNS_MS;
    return [];
  }
}

/** Each crash costs all prefetched messages a delivery, so one with few left is stored before any handler runs. */
function isWorn({ headers }: Delivered): boolean {
  const count = headers['x-delivery-count'];
  return Number.isInteger(count) && (count as number) >= WORN_DELIVERIES;
}

/** Looks at the result, because a wrapper can hide that the handler is a generator function. */
function requireFinished(result: unknown): void {
  if (types.isGeneratorObject(result)) {
    throw new TypeError(
      'the handler returned a generator, which did not run: use an async function without yield',
    );
  }
}

/** Classifies an error of the claim, or an outage. */
function beforeHandler(error: unknown): Result {
  if (error === DEFER) return { kind: 'behind' };
  const text = describeOutage(error);
  if (error instanceof CrowdedError) return { kind: 'crowded', text, error };
  if (error instanceof EarlyError) return { kind: 'early', text };
  if (error instanceof MismatchError) return { kind: 'mismatch', text };
  if (error instanceof PoisonError) return { kind: 'invalid', text };
  if (isAboutTheMessage(error)) return { kind: 'invalid', text, error };
  return { kind: isConflict(error) ? 'conflict' : 'outage', text, error };
}
