/** The statements of one inbox transaction: the claims, the handlers and the commit. */

import { isConflict } from '../database/errors';
import { fetch, Pipelined, type Queryable } from '../database/sql';
import { LimitError, type Watch } from '../deadlines/watch';
import { describeFailure, PoisonError, sqlstate } from '../model/errors';
import type { Outcome } from '../model/message';
import { type Claim, checkClaims, declareClaims } from './claims';
import type { Job } from './job';
import type { Result } from './result';

// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
// library's transaction, so they also reveal that a handler has replaced it.
export const GUARD = [
  "declare postrider_guard cursor with hold for select current_setting('postrider: a handler must not commit')",
  'savepoint postrider_guard',
];
const CHECK_GUARD = 'move 0 in postrider_guard';
const RELEASE_GUARD = 'close postrider_guard';
const EXAMINE = 'rollback to savepoint postrider_guard';

/** Like the guard, the cursor exists only in the library's transaction, so this claim cannot commit by itself. */
const CLAIM_NEXT = 'fetch postrider_claims';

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
  /** Whether it was set up by `postrider.inbox_guard`, which cannot set a savepoint. */
  oneCall = false;
  /** The jobs that it has claimed, with their results if it commits. */
  claimed: [Job, Result][] = [];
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
    [this.failedByItself, this.handlers] = [false, 0];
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
 * Handles the first job, which has been claimed, and then claims and handles one job after another.
 *
 * The batch ends early at a shutdown, or before a message that cannot be handled now. The work done until then
 * is committed. After a handler's failure, this sets `record.failure` and throws `ROLLBACK`.
 */
export async function handleAll(
  watch: Watch,
  jobs: Job[],
  claimOf: (job: Job) => Claim,
  handle: (job: Job) => Promise<unknown>,
  record: TransactionRecord,
  signal?: AbortSignal,
): Promise<void> {
  const sql = watch.sql as Queryable;
  let inHandler = false;
  let fetched = 0;
  try {
    for (const job of jobs.slice(0, 1 + (await prepareClaims(watch, jobs.slice(1), claimOf, record)))) {
      if (job !== jobs[0]) {
        if (signal?.aborted) break;
        job.tried = true;
        const verdict = await watch.fetch([CLAIM_NEXT]);
        fetched += 1;
        if (verdict === 'early' || verdict === 'mismatch' || verdict === 'defer') break;
        record.claimed.push([job, { kind: verdict as Outcome }]);
      }
      if (record.claimed.at(-1)?.[1].kind === 'process') {
        inHandler = true;
        await callHandler(watch, job, handle, record);
        inHandler = false;
        if (record.suspect === 'database') record.suspect = 'handler';
      }
    }
    if (fetched > 0) await watch.fetch(checkClaims(fetched));
    if (record.claimed.every(([, { kind }]) => kind === 'duplicate')) watch.proof.waiveForDuplicates();
    watch.proceed('commit');
    await (sql instanceof Pipelined ? sql.commitAfter(RELEASE_GUARD) : watch.fetch([RELEASE_GUARD]));
  } catch (cause) {
    // No connection is left to examine.
    if (cause === ROLLBACK || watch.failure) throw cause;
    // The statement after a handler fails like this if the handler has broken or ended the transaction.
    const blamed = inHandler || ['', '25P02', '34000'].includes(sqlstate(cause));
    const [job, { kind }] = record.claimed.at(-1) as [Job, Result];
    if (!blamed || kind !== 'process') throw cause;
    watch.begin('library');
    // If the handler has failed, any other error is a fault of the cleanup.
    const error = record.failure ? record.failure[1].error : cause;
    record.fail(job, error, await examine(sql, record.oneCall, error));
    throw ROLLBACK;
  }
}

/** If the handler leaves its connection unusable, this closes that, records the failure and throws `ROLLBACK`. */
async function callHandler(
  watch: Watch,
  job: Job,
  handle: (job: Job) => Promise<unknown>,
  record: TransactionRecord,
): Promise<void> {
  record.handlers += 1;
  record.lastCalled = job;
  const isLeftOpen = await watch.handle(async () => {
    try {
      await handle(job);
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
}

/** Prepares the claims of the jobs before the first that cannot be claimed, and returns their number. */
async function prepareClaims(
  watch: Watch,
  jobs: Job[],
  claimOf: (job: Job) => Claim,
  record: TransactionRecord,
): Promise<number> {
  const claims: Claim[] = [];
  try {
    for (const job of jobs) claims.push(claimOf(job));
  } catch {
    // The error is reported when that message is the first of a transaction.
  }
  if (jobs[0] && claims.length > 0) {
    record.suspect = 'batch';
    jobs[0].tried = true; // If the batch fails from here on, the scheduler does not form the same one again.
    await watch.fetch(declareClaims(claims));
  }
  return claims.length;
}

async function examine(sql: Queryable, oneCall: boolean, failure: unknown): Promise<State> {
  try {
    await fetch(sql, [oneCall ? CHECK_GUARD : EXAMINE]);
    return 'open';
  } catch (error) {
    // An aborted transaction without the savepoint cannot be examined, so its error has to tell.
    if (sqlstate(error) === '25P02') return GONE.includes(sqlstate(failure)) ? 'ended' : 'open';
    return GONE.includes(sqlstate(error)) ? 'ended' : 'lost';
  }
}
