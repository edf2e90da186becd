/** The statements of one inbox transaction: the claims, the handlers and the commit. */

import { isConflict, isConnectionError, isIdleTimeout } from '../database/errors';
import { fetch, Pipelined, type Queryable } from '../database/sql';
import { LimitError, type Watch } from '../deadlines/watch';
import { describeFailure, PoisonError, sqlstate } from '../model/errors';
import type { Outcome } from '../model/message';
import { type Claim, claimOthers } from './claims';
import type { Job } from './job';
import type { Result } from './result';

// The first claim declares a held cursor whose query fails if a commit runs it. The cursor and the savepoint exist
// only in the library's transaction, so they also reveal that a handler has replaced it.
export const SAVEPOINT = 'savepoint postrider_guard';
const CHECK_GUARD = 'move 0 in postrider_guard';
const RELEASE_GUARD = 'close postrider_guard';
const EXAMINE = 'rollback to savepoint postrider_guard';

/**
 * Fails if a handler has ended the transaction, so that the next one would write outside it, or has rolled back to a
 * savepoint of an earlier handler. The claim of the batch declares this cursor.
 */
const CHECK_BATCH = 'move postrider_batch';

/** The server's idle timeout runs from the last statement, so skipped checks use up its margin over the time limit. */
const UNCHECKED_MS = 100;

/** The SQLSTATEs for a missing cursor, a missing savepoint and a missing transaction. */
const GONE = ['34000', '3B001', '25P01'];

const ENDED = 'the handler committed or rolled back, and may have written outside the transaction';
const LEFT_OPEN = 'the handler has left a result or a COPY open: finish or close it before you return';

/** Leaves a transaction without a commit. */
export const ROLLBACK = new Error('rolled back by the inbox');

/** Whether the library's transaction is still open after a failure, was ended by the handler, or was lost. */
type State = 'open' | 'ended' | 'lost';

/** What has happened in one transaction. Each field is set at the moment that it describes. */
export class TransactionRecord {
  /** Only the library's own connections set the guard's savepoint. */
  hasSavepoint = false;
  /** The jobs that it has claimed, with their results if it commits. */
  claimed: [Job, Result][] = [];
  /** How many of those jobs have had their turn. */
  reached = 1;
  /** Whom an error of the library's next statement or of the commit concerns. */
  suspect: 'database' | 'handler' | 'batch' = 'database';
  /** The job whose handler has failed, with its result. */
  failure?: [Job, Result];
  /** The handler has committed or rolled back. No outage or shutdown excuses that. */
  wasEnded = false;
  /** The handler has failed before the watchdog gave up its connection, so that is not the cause. */
  failedByItself = false;
  /** How many handlers have been called. */
  handlers = 0;
  lastCalled?: Job;

  /**
   * Whether the failure is the job's result. Otherwise an earlier handler may have caused it. A handler that has ended
   * the transaction must not run again, one that hangs would cost its limit twice, and a conflict costs no attempt.
   */
  get failureCounts(): boolean {
    const kind = this.failure?.[1].kind;
    return this.handlers <= 1 || this.wasEnded || kind === 'timed_out' || kind === 'conflict';
  }

  /** Records the first claim. It forgets an earlier run, because a `Database` may repeat the transaction by itself. */
  start(job: Job, verdict: Outcome): void {
    this.claimed = [[job, { kind: verdict }]];
    [this.suspect, this.failure, this.wasEnded] = ['database', undefined, false];
    [this.failedByItself, this.handlers, this.reached] = [false, 0, 1];
  }

  /** Records an error of the handler or the commit. */
  fail(job: Job, error: unknown, state: State): void {
    this.failure = [job, classify(error, state)];
    this.wasEnded = state === 'ended';
  }
}

function classify(error: unknown, state: State): Result {
  const text = describeFailure(error);
  // Another attempt could repeat what the handler wrote outside the transaction.
  if (state === 'ended') return { kind: 'poison', text: `${ENDED}: ${text}`, error };
  if (error instanceof LimitError) return { kind: 'timed_out', text, error };
  if (state === 'lost') return { kind: 'lost', text, error };
  if (error instanceof PoisonError) return { kind: 'poison', text, error };
  return { kind: isConflict(error) ? 'conflict' : 'failed', text, error };
}

/**
 * Claims the jobs behind the first, which has been claimed, and handles one after another.
 *
 * The batch ends before a message that cannot be handled now. A shutdown before the last handler throws `ROLLBACK`,
 * because a claim must not commit without its work. After a handler's failure, this also sets `record.failure`.
 *
 * @param handle Returns whether the handler has sent only plain statements.
 */
export async function handleAll(
  watch: Watch,
  jobs: Job[],
  claimOf: (job: Job) => Claim,
  handle: (job: Job) => Promise<boolean>,
  record: TransactionRecord,
  signal?: AbortSignal,
): Promise<void> {
  const sql = watch.sql as Queryable;
  if (jobs.length > 1) await claimBatch(watch, jobs, claimOf, record);
  const isBatch = record.claimed.length > 1;
  let isBlamed = false;
  let checkedAt = performance.now();
  try {
    for (const [index, [job, { kind }]] of record.claimed.entries()) {
      [job.tried, record.reached] = [true, index + 1];
      if (kind !== 'process') continue;
      if (index > 0 && signal?.aborted) throw ROLLBACK;
      isBlamed = true;
      const isPlain = await callHandler(watch, job, handle, record);
      isBlamed = false;
      if (record.suspect === 'database') record.suspect = 'handler';
      if (!isBatch) continue;
      const isHarmless = isPlain && sql instanceof Pipelined && sql.isIdleInTransaction;
      if (isHarmless && performance.now() - checkedAt < UNCHECKED_MS) continue;
      await watch.fetch([CHECK_BATCH]).catch((error) => {
        isBlamed = isBroken(error) || isConnectionError(error) || isIdleTimeout(error);
        throw error;
      });
      checkedAt = performance.now();
    }
    if (record.claimed.every(([, { kind }]) => kind === 'duplicate')) watch.proof.waiveForDuplicates();
    watch.proceed('commit');
    await (sql instanceof Pipelined ? sql.commitAfter(RELEASE_GUARD) : watch.fetch([RELEASE_GUARD]));
  } catch (cause) {
    // No connection is left to examine.
    if (cause === ROLLBACK || watch.failure) throw cause;
    // A single message has no check, so the end of the transaction is the statement after its handler.
    isBlamed ||= !isBatch && isBroken(cause);
    const [job, { kind }] = record.claimed[record.reached - 1] as [Job, Result];
    if (!isBlamed || kind !== 'process') throw cause;
    watch.begin('library');
    // If the handler has failed, any other error is a fault of the cleanup.
    const error = record.failure ? record.failure[1].error : cause;
    record.fail(job, error, await examine(sql, record.hasSavepoint, error));
    throw ROLLBACK;
  }
}

/** The statement after a handler fails like this if the handler has broken or ended the transaction. */
function isBroken(error: unknown): boolean {
  return ['', '25P02', '34000'].includes(sqlstate(error));
}

/** If the handler leaves its connection unusable, this closes that, records the failure and throws `ROLLBACK`. */
async function callHandler(
  watch: Watch,
  job: Job,
  handle: (job: Job) => Promise<boolean>,
  record: TransactionRecord,
): Promise<boolean> {
  let isPlain = false;
  record.handlers += 1;
  record.lastCalled = job;
  const isLeftOpen = await watch.handle(async () => {
    try {
      isPlain = await handle(job);
    } catch (error) {
      record.failedByItself = !watch.failure;
      record.fail(job, error, 'lost'); // This stands if the watchdog has to end one of the next waits.
    }
    return watch.closeIfLeftOpen();
  });
  const failure = record.failure?.[1];
  if (isLeftOpen) {
    record.failedByItself = true;
    record.fail(job, failure ? failure.error : new Error(LEFT_OPEN), 'open');
    throw ROLLBACK;
  }
  if (failure) throw failure.error;
  return isPlain;
}

/** Claims the jobs behind the first in one statement, up to the first that cannot be handled now. */
async function claimBatch(
  watch: Watch,
  [, ...others]: Job[],
  claimOf: (job: Job) => Claim,
  record: TransactionRecord,
): Promise<void> {
  const claims: Claim[] = [];
  try {
    for (const job of others) claims.push(claimOf(job));
  } catch {
    // The error is reported when that message is the first of a transaction.
  }
  if (claims.length === 0) return;
  record.suspect = 'batch';
  const verdicts = await watch.fetch(claimOthers(claims)).catch((error) => {
    for (const job of others.slice(0, claims.length)) job.tried = true;
    throw error;
  });
  for (const [index, verdict] of (verdicts ? verdicts.split(' ') : []).entries()) {
    record.claimed.push([others[index] as Job, { kind: verdict as Outcome }]);
  }
}

async function examine(sql: Queryable, hasSavepoint: boolean, failure: unknown): Promise<State> {
  try {
    await fetch(sql, [hasSavepoint ? EXAMINE : CHECK_GUARD]);
    return 'open';
  } catch (error) {
    // An aborted transaction without the savepoint cannot be examined, so its error has to tell.
    if (sqlstate(error) === '25P02') return GONE.includes(sqlstate(failure)) ? 'ended' : 'open';
    return GONE.includes(sqlstate(error)) ? 'ended' : 'lost';
  }
}
