/** The statements of one inbox transaction: the claims, the handlers and the commit. */

import { fetch, Pipelined, type Queryable, sqlstate } from './database';
import { PoisonError } from './errors';
import { claimStatement, claimValues, type Inbox, type Outcome } from './inbox';
import type { Job } from './scheduler';

// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
// library's transaction, so they also reveal that a handler has replaced it.
export const GUARD = [
  "declare postrider_guard cursor with hold for select current_setting('postrider: a handler must not commit')",
  'savepoint postrider_guard',
];
const CHECK_GUARD = 'move 0 in postrider_guard';
const RELEASE_GUARD = 'close postrider_guard';
const EXAMINE = 'rollback to savepoint postrider_guard';

/** This has no row if a handler has ended the transaction, so that a claim cannot commit by itself. */
const IF_GUARDED = "pg_cursors where name = 'postrider_guard'";

/** The SQLSTATEs for a missing cursor, a missing savepoint and a missing transaction. */
const GONE = ['34000', '3B001', '25P01'];

/** Leaves a transaction without a commit. */
export const ROLLBACK = new Error('rolled back by the inbox');

/** A handler's error, and whether the library's transaction was still open, or ended by it, or lost. */
export interface Failure {
  cause: unknown;
  state: 'open' | 'ended' | 'lost';
}

/** How far one transaction has come. */
export class Progress {
  /** Whether it was set up by `postrider.inbox_guard`, which cannot set a savepoint. */
  oneCall = false;
  /** The verdicts of the jobs that it has claimed, which are the first of the batch. */
  readonly verdicts: Outcome[] = [];
  /** The failure of the last claimed job's handler. */
  failure?: Failure;
}

/**
 * Handles the first job, which has been claimed, and then claims and handles one job after another.
 *
 * The batch ends early at a shutdown, or before a message that cannot be handled now. The work done until then
 * is committed. After a handler's failure, this sets `progress.failure` and throws `ROLLBACK`.
 */
export async function handleAll(
  sql: Queryable,
  inbox: Inbox,
  jobs: Job[],
  handle: (job: Job) => Promise<unknown>,
  progress: Progress,
  signal?: AbortSignal,
): Promise<void> {
  let inHandler = false;
  try {
    for (const job of jobs) {
      if (job !== jobs[0]) {
        const verdict = signal?.aborted ? undefined : await claimNext(sql, inbox, job);
        if (!verdict) break;
        progress.verdicts.push(verdict);
      }
      if (progress.verdicts.at(-1) === 'process') {
        inHandler = true;
        await handle(job);
        inHandler = false;
      }
    }
    await (sql instanceof Pipelined ? sql.commitAfter(RELEASE_GUARD) : fetch(sql, [RELEASE_GUARD]));
  } catch (cause) {
    // The statement after a handler fails like this if the handler has broken or ended the transaction.
    const blamed = inHandler || ['', '25P02', '34000'].includes(sqlstate(cause));
    if (!blamed || progress.verdicts.at(-1) !== 'process') throw cause;
    progress.failure = { cause, state: await examine(sql, progress.oneCall, cause) };
    throw ROLLBACK;
  }
}

/** Returns nothing for a message that must be dealt with on its own. */
async function claimNext(sql: Queryable, inbox: Inbox, job: Job): Promise<Outcome | undefined> {
  job.tried = true;
  let values: (string | null)[];
  try {
    values = claimValues(inbox, job.message);
  } catch (error) {
    if (error instanceof PoisonError) return undefined;
    throw error;
  }
  const verdict = await fetch(sql, claimStatement(values, IF_GUARDED));
  if (!verdict) throw new Error("the inbox's transaction has ended");
  return verdict === 'process' || verdict === 'duplicate' || verdict === 'stale' ? verdict : undefined;
}

async function examine(sql: Queryable, oneCall: boolean, failure: unknown): Promise<Failure['state']> {
  try {
    await fetch(sql, [oneCall ? CHECK_GUARD : EXAMINE]);
    return 'open';
  } catch (error) {
    // An aborted transaction without the savepoint cannot be examined, so its error has to tell.
    if (sqlstate(error) === '25P02') return GONE.includes(sqlstate(failure)) ? 'ended' : 'open';
    return GONE.includes(sqlstate(error)) ? 'ended' : 'lost';
  }
}
