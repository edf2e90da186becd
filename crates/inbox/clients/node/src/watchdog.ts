/**
 * Gives every wait for the database a deadline.
 *
 * A transaction is overdue if it has waited for the statement timeout and a margin without a sign of life. Traffic
 * on its socket is such a sign, and so is a heartbeat that finds the server working for it. An overdue wait of the
 * library is ended at once. A handler may have raised its timeout, so its wait is ended only if heartbeats confirm
 * that no answer will come.
 */

import { fetch, isStandby, type Queryable, sqlstate } from './database';
import { describe } from './errors';
import type { Activity, Heartbeat } from './heartbeat';
import type { Reporter } from './reporter';
import { DeadlineError, Session, type Source } from './session';
import { untraced } from './tracing';

/** Time is counted in ticks, so that a blocked event loop is not mistaken for a silent server. */
const TICK_MS = 250;
const MARGIN_MS = 5000;
/** Stands in for a statement timeout of 0. Heartbeats keep a longer statement alive. */
const DEFAULT_TIMEOUT_MS = 30_000;
/** A transaction gets heartbeats from this age on. */
const SLOW_MS = 1000;
/** postrider.inbox_heartbeat allows 20 seconds, which is enough for a second try after a missed deadline. */
const HEARTBEAT_MS = 3000;
const HEARTBEAT_DEADLINE_MS = 10_000;

const LEAVE_STANDBY = 'select pg_terminate_backend(pg_backend_pid()) where pg_is_in_recovery()';

export type Work<T> = (transaction: T, sql: Queryable, session: Session) => Promise<void>;

export class Watchdog<T> {
  /** Is called for a wait that the library cannot end. Another process may be able to work meanwhile. */
  onStuck?: (error: DeadlineError) => void;
  private readonly deadlineMs: number;
  private readonly sessions = new Set<Session>();
  private readonly heartbeats = new WeakSet<Session>();
  private timer?: NodeJS.Timeout;
  private sinceBeatMs = 0;
  private beating?: Promise<void>;
  /** How many heartbeats in a row have failed, and the last error if it shows an outage. */
  private failedBeats = 0;
  private outage?: string;

  constructor(
    private readonly source: Source<T>,
    statementTimeoutMs: number,
    private readonly heartbeat: Heartbeat,
    private readonly reporter: Reporter,
    private readonly signal?: AbortSignal,
  ) {
    this.deadlineMs = (statementTimeoutMs || DEFAULT_TIMEOUT_MS) + MARGIN_MS;
  }

  /** Runs `work` in a transaction. Rejects with `DeadlineError` if the database stops answering. */
  async transact(work: Work<T>): Promise<void> {
    let keepsStandby = false;
    try {
      await this.watch(this.source, false, (transaction, sql, session) =>
        work(transaction, sql, session).catch((error) => {
          if (isStandby(error) && session.connection) session.end(error);
          else keepsStandby = isStandby(error);
          throw error;
        }),
      );
    } catch (error) {
      // Every pool discards a connection that the server has closed.
      const leave: Work<T> = async (_, sql) => void (await fetch(sql, [LEAVE_STANDBY]));
      if (keepsStandby) await this.watch(this.source, false, leave).catch(() => {});
      throw error;
    }
  }

  /** Shows that this process is alive, examines its slow transactions, and ends the sessions of a frozen one. */
  beat(): Promise<void> {
    this.beating ??= untraced(() => this.examine()).finally(() => {
      this.beating = undefined;
    });
    return this.beating;
  }

  private watch<U>(source: Source<U>, isHeartbeat: boolean, work: Work<U>): Promise<void> {
    return new Promise((resolve, reject) => {
      const deadlineMs = Math.min(this.deadlineMs, isHeartbeat ? HEARTBEAT_DEADLINE_MS : Infinity);
      const session = new Session(deadlineMs, reject);
      this.sessions.add(session);
      if (isHeartbeat) this.heartbeats.add(session);
      this.timer ??= setInterval(() => this.tick(), TICK_MS).unref();
      this.run(source, session, work).then(resolve, reject);
    });
  }

  private async run<U>(source: Source<U>, session: Session, work: Work<U>): Promise<void> {
    try {
      await source(async (transaction, sql) => {
        session.begin(sql);
        try {
          await work(transaction, sql, session);
        } finally {
          session.isInWork = false;
        }
      }, session);
    } catch (error) {
      if (!session.failure) this.cleanUp(session, error);
      throw session.failure ?? error;
    } finally {
      this.sessions.delete(session);
    }
  }

  /** An ORM or its pool can reach a time limit of its own first, and then keeps the dead connection. */
  private cleanUp(session: Session, error: unknown): void {
    if (session.connection) {
      if (!session.hasBegun || (session.awaitsAnswer && session.silentMs >= SLOW_MS))
        session.connection.discard();
    } else if (session.phase === 'starting' && session.silentMs >= MARGIN_MS) {
      this.reportStuck(session, new DeadlineError(describe(error)));
    }
  }

  private tick(): void {
    for (const session of this.sessions) session.tick(TICK_MS);
    const handlers = [...this.sessions].filter(({ phase }) => phase === 'handler');
    const working = this.outage ? [] : handlers.filter(({ isOverdue }) => !isOverdue);
    for (const session of this.sessions) {
      // In a small pool, a transaction has to wait until the handler of an earlier one returns its connection.
      const isQueued = session.phase === 'starting' && working.some(({ ageMs }) => ageMs >= session.ageMs);
      if (isQueued && !this.heartbeats.has(session)) session.alive();
      if (!session.isOverdue) continue;
      if (session.phase !== 'handler' || session.misses >= 2 || this.signal?.aborted) this.end(session);
    }
    const isSlow = this.slowSessions().length > 0;
    if (!isSlow) [this.failedBeats, this.outage] = [0, undefined];
    this.updateStatus(handlers.find(({ isOverdue, failure }) => isOverdue && !failure));
    this.sinceBeatMs += TICK_MS;
    if (isSlow && this.sinceBeatMs >= HEARTBEAT_MS) this.beat();
    if (this.sessions.size === 0) {
      clearInterval(this.timer);
      this.timer = undefined;
    }
  }

  private updateStatus(overdue?: Session): void {
    const keepsFailing = this.failedBeats >= 2;
    const problem = overdue ? silence(overdue).message : keepsFailing && this.outage;
    if (problem) this.reporter.health?.set('silence', problem);
    else this.reporter.health?.clear('silence');
    if (overdue && keepsFailing) this.reportStuck(overdue, silence(overdue));
  }

  private slowSessions(): Session[] {
    return [...this.sessions].filter((it) => it.hasBegun && it.ageMs > SLOW_MS && !this.heartbeats.has(it));
  }

  private async examine(): Promise<void> {
    this.sinceBeatMs = 0;
    const slow = this.slowSessions();
    const spare = slow.find(({ silentMs }) => silentMs > 0)?.connection?.spare?.();
    const source: Source<unknown> = spare ?? this.source;
    const mayLackRoom = !spare && slow.some(({ connection }) => !connection || connection.spare?.());
    try {
      const activities = await this.heartbeat.send(slow, (work) => this.watch(source, true, work));
      [this.failedBeats, this.outage] = [0, undefined];
      for (const session of slow) {
        if (this.sessions.has(session)) this.judge(session, activities[session.number]);
      }
    } catch (error) {
      this.failedBeats++;
      this.outage = mayLackRoom || sqlstate(error) ? undefined : describe(error);
      this.reporter.warn(`cannot check for frozen consumers: ${describe(error)}`);
    }
  }

  /** `activity` is undefined if no session of the server holds the transaction's lock. */
  private judge(session: Session, activity?: Activity): void {
    if (activity === 'working' || (activity === 'hidden' && session.phase === 'handler')) {
      session.alive();
    } else if (session.isWaiting) {
      session.misses++;
      // A transaction that the handler has aborted or ended has no lock either.
      const isOpen =
        session.phase === 'handler' && session.connection?.client.getTransactionStatus?.() === 'T';
      if (!activity && isOpen && session.misses >= 2 && session.silentMs >= MARGIN_MS) this.end(session);
    } else if (!session.connection && (!activity || session.silentMs > session.deadlineMs)) {
      session.probe();
    }
  }

  private end(session: Session): void {
    const error = silence(session);
    this.sessions.delete(session);
    if (session.hasBegun) this.heartbeat.abandon(session);
    // The handler may take a long time to return the error.
    if (session.phase === 'handler') this.reporter.health?.set('database', error.message);
    if (!session.connection) this.reportStuck(session, error);
    session.end(error);
  }

  private reportStuck(session: Session, error: DeadlineError): void {
    if (!this.heartbeats.has(session)) this.onStuck?.(error);
  }
}

function silence({ phase }: Session): DeadlineError {
  return new DeadlineError(
    phase === 'starting'
      ? 'the pool has not supplied a working database connection in time'
      : 'the database connection has stopped answering',
  );
}
