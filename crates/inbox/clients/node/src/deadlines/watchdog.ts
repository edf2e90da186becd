/**
 * Limits every call of a handler and every wait for the database, with one timer for all transactions.
 *
 * The rules are in judge.ts. This module collects what they need to know, and carries out their verdicts.
 */

import { isRefusal, isStandby } from '../database/errors';
import type { Source } from '../database/source';
import type { Statement } from '../database/sql';
import { describe } from '../model/errors';
import type { HasHealth } from '../telemetry/status';
import { isOverdue, judge, type Phase } from './judge';
import type { Limits } from './setup';
import { Clock, CrowdedError, DeadlineError, END_SESSION, LimitError, Watch } from './watch';

const TICK_MS = 250;
/** The pause between two questions about a late commit or a slow handler. */
const QUESTION_MS = 2000;
/** The time without a transaction after which the timer ends. No pause in an outage is as long. */
const IDLE_MS = 7000;
/** With this many more stuck calls than workers, the loop is not ready. */
const SPARE_CALLS = 8;

const LATE_COMMIT = 'a commit has not been answered in time, and may be waiting for a synchronous standby';
const LATE_HOOK = 'the Database has not returned after its commit: restart the process';
const NOT_AWAITED = 'the Database has not waited for its work: call work() in the transaction, and await it';

export type Work<T> = (transaction: T, watch: Watch) => Promise<void>;

export interface Surroundings {
  readonly reporter: HasHealth;
  readonly workers: number;
  readonly signal?: AbortSignal;
}

export class Watchdog<T> {
  /** Stays false for a single attempt, which may be running on the only connection of a test. */
  asksAboutHandlers = false;
  private readonly clock = new Clock();
  private readonly open = new Set<Watch>();
  private timer?: NodeJS.Timeout;
  private idleMs = 0;
  private nextQuestionMs = 0;
  /** How many calls of the handler have exceeded their limit and not returned. */
  private stuck = 0;
  /** The count of answers when a problem was reported. A later answer can clear that problem. */
  private reportedAt?: number;

  /** @param statusOf Asks the server about the transaction with this ticket. */
  constructor(
    private readonly source: Source<T>,
    readonly limits: Limits,
    private readonly statusOf: (ticket: string) => Promise<string>,
    private readonly surroundings: Surroundings,
  ) {}

  /** Rejects with `CrowdedError`, `DeadlineError` or `LimitError` in place of the errors that follow from those causes. */
  async transact(work: Work<T>): Promise<Watch> {
    let keepsStandby = false;
    try {
      return await this.watch(this.source, (transaction, watch) =>
        work(transaction, watch).catch((error) => {
          if (isStandby(error) && watch.connection) watch.end(error);
          else keepsStandby = isStandby(error);
          throw error;
        }),
      );
    } catch (error) {
      // Every pool discards a connection that the server has closed.
      if (keepsStandby)
        await this.fetch(this.source, [`${END_SESSION} where pg_is_in_recovery()`]).catch(() => {});
      throw error;
    }
  }

  /** Runs a single statement, without any setup, on the given source. It rejects like `transact`. */
  async fetch(source: Source<unknown>, statement: Statement): Promise<string> {
    let value = '';
    await this.watch(source, async (_, watch) => {
      value = await watch.fetch(statement);
    });
    return value;
  }

  /** Keeps a loop from subscribing while one of its commits is late. */
  throwIfInTrouble(): void {
    if (this.isInTrouble) throw new DeadlineError(`${LATE_COMMIT}, so the queue is left to other consumers`);
  }

  /** Keeps a loop from subscribing while a part of it has been unable to work for the deadline. */
  throwIfUnable(): void {
    if (isOverdue(this.surroundings.reporter.health?.unableMs ?? 0, this.limits.deadlineMs, false)) {
      throw new DeadlineError('the database cannot be used, so the queue is left to other consumers');
    }
  }

  private get isInTrouble(): boolean {
    return this.open.values().some((watch) => watch.isInTrouble);
  }

  private async watch<U>(source: Source<U>, work: Work<U>): Promise<Watch> {
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    const watch = new Watch(this.clock, this.limits, reject);
    this.open.add(watch);
    this.timer ??= setInterval(() => this.tick(), TICK_MS).unref();
    try {
      run(source, watch, work).then(resolve, reject);
      await promise;
      return watch;
    } catch (error) {
      // An ORM or its pool can reach a time limit of its own first, and then keeps the dead connection.
      const isDead = !watch.sql || (watch.isWaiting && watch.waitedMs >= 1000);
      if (isDead && !watch.failure) watch.connection?.discard();
      const cause = watch.failure ?? error;
      const isCrowded = watch.phase === 'starting' && isRefusal(cause) && this.isAnswered(watch);
      throw isCrowded ? new CrowdedError(describe(cause)) : cause;
    } finally {
      this.open.delete(watch);
      this.idleMs = 0;
      this.clearIfRecovered();
    }
  }

  private tick(): void {
    const { reporter, workers } = this.surroundings;
    this.clock.nowMs += TICK_MS;
    this.idleMs += TICK_MS;
    if (this.open.size === 0 && this.idleMs > IDLE_MS) {
      clearInterval(this.timer);
      [this.timer, this.reportedAt] = [undefined, undefined];
      reporter.health?.clear('silence');
      return;
    }
    const hasLateHook = [...this.open].map((watch) => this.examine(watch)).includes('stuck');
    if (this.stuck >= workers + SPARE_CALLS) {
      const problem = `${this.stuck} calls of the handler have not returned after their time limit`;
      reporter.health?.set('stuck', `${problem}: restart the process`);
    } else if (hasLateHook) reporter.health?.set('stuck', LATE_HOOK);
    else reporter.health?.clear('stuck');
    this.clearIfRecovered();
    if (this.clock.nowMs >= this.nextQuestionMs && this.open.values().some((it) => this.isInDoubt(it)))
      void this.ask();
  }

  private examine(watch: Watch): ReturnType<typeof judge> {
    // The library's own pool has a time limit for each host.
    if (watch.isConnecting) watch.begin(watch.phase);
    const phase = phaseOf(watch);
    const { handlerMs, deadlineMs } = this.limits;
    const verdict = judge({
      phase,
      late:
        phase === 'handler'
          ? watch.isOverLimit
          : watch.waitedMs > (phase === 'hooks' ? handlerMs : deadlineMs),
      answered: this.isAnswered(watch),
      ended: watch.hasEnded,
      stopping: this.surroundings.signal?.aborted === true,
    });
    watch.isInTrouble = verdict === 'unready';
    if (verdict === 'unready') this.report(LATE_COMMIT);
    if (verdict === 'abort') this.report(silence(watch));
    if (verdict === 'abort' || verdict === 'discard') watch.end(new DeadlineError(silence(watch)));
    if (verdict === 'disconnect') watch.disconnect();
    if (verdict === 'time_out') this.timeOut(watch);
    return verdict;
  }

  /** Whether the loop is working although this transaction gets no answer. */
  private isAnswered(watch: Watch): boolean {
    const { nowMs, answers, answeredAtMs } = this.clock;
    if (answers === 0 || nowMs - answeredAtMs > this.limits.deadlineMs / 2) return false;
    return (
      answers > watch.earlierAnswers ||
      this.open.values().some((it) => it !== watch && it.phase !== 'starting')
    );
  }

  private timeOut(watch: Watch): void {
    const result = watch.call?.result;
    watch.end(new LimitError(this.limits));
    if (!result) return;
    const noteReturn = () => this.stuck--;
    this.stuck++;
    result.then(noteReturn, noteReturn);
  }

  /** Whether to ask the server about a transaction. A slow handler gives no reason to wait for a pool. */
  private isInDoubt(watch: Watch): boolean {
    const mayAsk = this.asksAboutHandlers && this.open.size < 2 * this.surroundings.workers;
    const isSlow = watch.phase === 'handler' && watch.waitedMs > QUESTION_MS;
    return this.open.has(watch) && (watch.isInTrouble || (isSlow && mayAsk));
  }

  /** Tells a wait for a standby or a slow handler from a connection or a server that has gone silent. */
  private async ask(): Promise<void> {
    this.nextQuestionMs = Infinity;
    for (const watch of [...this.open]) {
      const [{ ticket }, isCommit] = [watch.proof, watch.isInTrouble];
      if (!ticket || !this.isInDoubt(watch)) continue;
      try {
        const answer = await this.statusOf(ticket);
        const hasEnded = isCommit ? answer !== 'in progress' : answer === 'unknown';
        watch.hasEnded = hasEnded && watch.proof.ticket === ticket;
      } catch (error) {
        // Connecting has a time limit of its own.
        const silentMs = this.clock.nowMs - this.clock.answeredAtMs;
        if (!isCommit && silentMs > this.limits.deadlineMs) this.report(describe(error));
      }
    }
    this.nextQuestionMs = this.clock.nowMs + QUESTION_MS;
  }

  private report(problem: string): void {
    this.reportedAt = this.clock.answers;
    this.surroundings.reporter.health?.set('silence', problem, this.limits.deadlineMs);
  }

  private clearIfRecovered(): void {
    if (this.reportedAt === undefined || this.reportedAt === this.clock.answers || this.isInTrouble) return;
    this.reportedAt = undefined;
    this.surroundings.reporter.health?.clear('silence');
  }
}

function phaseOf({ phase, isWaiting, proof }: Watch): Phase {
  if (phase !== 'commit') return phase;
  // A `Database` can run the application's code after its commit.
  if (isWaiting === false) return 'hooks';
  return proof.ticket ? 'commit' : 'library';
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

function silence({ sql, connection }: Watch): string {
  return sql || connection
    ? 'the database connection has stopped answering'
    : 'the pool has not supplied a working database connection in time';
}
