/**
 * Watches every wait for the database, with one timer for all transactions.
 *
 * The rules are in judge.ts. This module collects what they need to know, and carries out their verdicts.
 */

import { isRefusal, isStandby } from '../database/errors';
import type { Source } from '../database/source';
import type { Statement } from '../database/sql';
import { describe } from '../model/errors';
import type { HasHealth } from '../telemetry/status';
import { isOverdue, judge, type Phase } from './judge';
import { Clock, CrowdedError, DeadlineError, Watch } from './watch';

const TICK_MS = 250;
/** The time by which a deadline exceeds the statement timeout. */
const GRACE_MS = 5000;
/** Stands in for a statement timeout of 0. */
const DEFAULT_TIMEOUT_MS = 30_000;
/** A transaction gets heartbeats from this age on. */
const SLOW_MS = 1000;
/** postrider.inbox_heartbeat allows 20 seconds, which is enough for a second try after a missed deadline. */
const HEARTBEAT_MS = 3000;
const HEARTBEAT_DEADLINE_MS = 10_000;
/** The time without a transaction after which the timer ends. No pause in an outage is as long. */
const IDLE_MS = 7000;
/** Limits the list during a long outage. Heartbeats take the other sessions for frozen if they block anything. */
const MOST_ABANDONED = 1000;

const OVERDUE = 'the database has not answered in time';
const NO_STANDBY = 'a commit is waiting for a synchronous standby';
const NOT_AWAITED = 'the Database has not waited for its work: call work() in the transaction, and await it';

/** Closes the caller's own connection, for a driver whose socket the library cannot reach. */
const LEAVE_STANDBY = 'select pg_terminate_backend(pg_backend_pid()) where pg_is_in_recovery()';

export type Work<T> = (transaction: T, watch: Watch) => Promise<void>;

export class Watchdog<T> {
  /** The numbers of aborted transactions, whose sessions may still hold locks. */
  readonly abandoned = new Set<number>();
  readonly deadlineMs: number;
  private readonly clock = new Clock();
  private readonly open = new Set<Watch>();
  private timer?: NodeJS.Timeout;
  private idleMs = 0;
  private isClosed = false;
  private isBeating = false;
  private nextBeatMs = 0;
  /** The count of answers when a problem was reported. A later answer can clear that problem. */
  private reportedAt?: number;

  /** @param beat Sends one round of heartbeats, and never rejects. */
  constructor(
    private readonly source: Source<T>,
    private readonly statementTimeoutMs: number,
    private readonly beat: () => Promise<void>,
    private readonly reporter: HasHealth,
    private readonly signal?: AbortSignal,
  ) {
    this.deadlineMs = (statementTimeoutMs || DEFAULT_TIMEOUT_MS) + GRACE_MS;
  }

  /** Rejects with `CrowdedError` or `DeadlineError` in place of the errors that follow from those causes. */
  async transact(work: Work<T>): Promise<Watch> {
    this.isClosed = false;
    let keepsStandby = false;
    try {
      return await this.watch(this.source, false, (transaction, watch) =>
        work(transaction, watch).catch((error) => {
          if (isStandby(error) && watch.connection) watch.end(error);
          else keepsStandby = isStandby(error);
          throw error;
        }),
      );
    } catch (error) {
      // Every pool discards a connection that the server has closed.
      const leave: Work<T> = async (_, watch) => void (await watch.fetch([LEAVE_STANDBY]));
      if (keepsStandby) await this.watch(this.source, true, leave).catch(() => {});
      throw error;
    }
  }

  /** Runs a single statement, without any setup, on the given source. It rejects like `transact`. */
  async fetch(source: Source<unknown>, statement: Statement): Promise<string> {
    let value = '';
    await this.watch(source, false, async (_, watch) => {
      value = await watch.fetch(statement);
    });
    return value;
  }

  /** Runs a transaction of the heartbeats, outside the pool if slow transactions have filled that. */
  async transactHeartbeat(work: Work<unknown>): Promise<void> {
    if (this.isClosed) return;
    const silent = this.slow().find(({ waitedMs, phase }) => waitedMs > 0 || phase === 'handler');
    await this.watch<unknown>(silent?.connection?.spare?.() ?? this.source, true, work);
  }

  /** The transactions that the process still stands behind. */
  live(): Watch[] {
    return [...this.open].filter((watch) => !watch.isHeartbeat && !watch.isAborted);
  }

  /** The transactions that need heartbeats. */
  slow(): Watch[] {
    return this.live().filter((watch) => watch.ageMs > SLOW_MS && watch.isConnected);
  }

  /** Keeps a loop from subscribing while one of its transactions is overdue. */
  throwIfInTrouble(): void {
    if (this.isInTrouble) throw new DeadlineError(`${OVERDUE}, so the queue is left to other consumers`);
  }

  /** Keeps a loop from subscribing while a part of it has been unable to work for the deadline. */
  throwIfUnable(): void {
    if (isOverdue(this.reporter.health?.unableMs ?? 0, this.deadlineMs, false)) {
      throw new DeadlineError('the database cannot be used, so the queue is left to other consumers');
    }
  }

  /** Ends the heartbeats, which must not open a connection after the pool was closed. */
  close(): void {
    this.isClosed = true;
    this.abandoned.clear();
  }

  private get isInTrouble(): boolean {
    return [...this.open].some((watch) => watch.isInTrouble);
  }

  private async watch<U>(source: Source<U>, isHeartbeat: boolean, work: Work<U>): Promise<Watch> {
    const deadlineMs = Math.min(this.deadlineMs, isHeartbeat ? HEARTBEAT_DEADLINE_MS : Infinity);
    let abandon: (error: unknown) => void;
    const watch = new Watch(this.clock, isHeartbeat, deadlineMs, (error) => abandon(error));
    this.open.add(watch);
    this.timer ??= setInterval(() => this.tick(), TICK_MS).unref();
    try {
      await new Promise((resolve, reject) => {
        abandon = reject;
        run(source, watch, work).then(resolve, reject);
      });
      return watch;
    } catch (error) {
      if (!watch.failure) discardIfDead(watch);
      const cause = watch.failure ?? error;
      const isCrowded = watch.phase === 'starting' && isRefusal(cause) && this.isAnswered(watch);
      throw isCrowded ? new CrowdedError(describe(cause)) : cause;
    } finally {
      this.open.delete(watch);
      if (!isHeartbeat) this.idleMs = 0;
      this.clearIfRecovered();
    }
  }

  private tick(): void {
    this.clock.nowMs += TICK_MS;
    this.idleMs += TICK_MS;
    if (this.open.size === 0 && this.idleMs > IDLE_MS) {
      clearInterval(this.timer);
      [this.timer, this.reportedAt] = [undefined, undefined];
      this.abandoned.clear();
      this.reporter.health?.clear('silence');
      return;
    }
    // The signs of life of each transaction count for the verdicts on the others.
    for (const watch of this.open) watch.look();
    for (const watch of this.open) this.examine(watch);
    this.clearIfRecovered();
    this.beatIfDue();
  }

  private examine(watch: Watch): void {
    const [phase, answered, { waiting }, { seen }] = [
      this.phaseOf(watch),
      this.isAnswered(watch),
      watch,
      watch.wait,
    ];
    const late = watch.waitedMs > (watch.isAborted ? GRACE_MS : watch.deadlineMs);
    const [traffic, stopping] = [watch.connection !== undefined, this.signal?.aborted === true];
    const verdict = judge({ phase, late, seen, waiting, traffic, answered, stopping });
    if (verdict === 'unready') this.report(watch, seen.at(-1) === 'committing' ? NO_STANDBY : OVERDUE);
    else if (verdict === 'abort') this.report(watch, silence(watch));
    else if (phase !== 'aborted') watch.isInTrouble &&= watch.isAborted && !answered;
    if (verdict === 'abort' || verdict === 'discard') this.abort(watch);
  }

  private phaseOf({ isHeartbeat, isAborted, phase }: Watch): Phase {
    if (isHeartbeat) return 'heartbeat';
    if (isAborted && phase !== 'starting') return 'aborted';
    // Without a statement timeout, a statement of the library can take any time, like a commit.
    return phase === 'library' && this.statementTimeoutMs === 0 ? 'commit' : phase;
  }

  /** Whether the loop is working although this transaction gets no answer. */
  private isAnswered(watch: Watch): boolean {
    const { nowMs, answers, answeredAtMs } = this.clock;
    if (watch.isHeartbeat || answers === 0 || nowMs - answeredAtMs > this.deadlineMs / 2) return false;
    return (
      answers > watch.earlierAnswers || this.live().some((it) => it !== watch && it.phase !== 'starting')
    );
  }

  private abort(watch: Watch): void {
    if (watch.isAborted) {
      // Closing the socket has not ended the wait. The caller can go on unless the application's code may be running.
      if (watch.isHeartbeat || ['starting', 'library'].includes(watch.phase)) {
        watch.connection?.reclaim?.();
        watch.abandon(watch.failure);
      }
      return;
    }
    if (watch.isConnected && !watch.isHeartbeat && this.abandoned.size < MOST_ABANDONED) {
      this.abandoned.add(watch.number);
    }
    watch.end(new DeadlineError(silence(watch)));
  }

  private beatIfDue(): void {
    if (this.isBeating || this.clock.nowMs < this.nextBeatMs) return;
    if (this.abandoned.size === 0 && this.slow().length === 0) return;
    this.isBeating = true;
    this.beat().finally(() => {
      [this.isBeating, this.nextBeatMs] = [false, this.clock.nowMs + HEARTBEAT_MS];
    });
  }

  private report(watch: Watch, problem: string): void {
    watch.isInTrouble = true;
    this.reportedAt = this.clock.answers;
    this.reporter.health?.set('silence', problem, this.deadlineMs);
  }

  private clearIfRecovered(): void {
    if (this.reportedAt === undefined || this.reportedAt === this.clock.answers || this.isInTrouble) return;
    this.reportedAt = undefined;
    this.reporter.health?.clear('silence');
  }
}

/** Resolves only if the last run of the work has succeeded, whatever the source makes of that. */
async function run<T>(source: Source<T>, watch: Watch, work: Work<T>): Promise<void> {
  let lastRun: Promise<void> | undefined;
  await source((transaction, sql) => {
    if (watch.isInWork) return Promise.reject(new Error(NOT_AWAITED));
    [watch.transaction, watch.sql] = [transaction, sql];
    lastRun = runOnce(transaction, watch, work);
    return lastRun;
  }, watch);
  if (!lastRun || watch.isInWork) {
    watch.failure ??= new Error(NOT_AWAITED); // This also stops the work at its next step.
    throw watch.failure;
  }
  await lastRun;
}

async function runOnce<T>(transaction: T, watch: Watch, work: Work<T>): Promise<void> {
  watch.isInWork = true;
  try {
    watch.proceed('starting');
    await work(transaction, watch);
    watch.proceed('commit');
  } catch (error) {
    watch.begin(watch.phase === 'starting' ? 'starting' : 'library');
    throw error;
  } finally {
    watch.isInWork = false;
  }
}

/** An ORM or its pool can reach a time limit of its own first, and then keeps the dead connection. */
function discardIfDead({ connection, isConnected, waiting, waitedMs }: Watch): void {
  if (!isConnected || (waiting === 'yes' && waitedMs >= SLOW_MS)) connection?.discard();
}

function silence({ isConnected, connection }: Watch): string {
  return isConnected || connection
    ? 'the database connection has stopped answering'
    : 'the pool has not supplied a working database connection in time';
}
