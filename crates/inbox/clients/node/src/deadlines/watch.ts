/** What the watchdog knows about one transaction. */

import { destroy, isLeftOpen } from '../database/open-results';
import { isOrm } from '../database/orms';
import { cancelStatements } from '../database/postgres-js';
import { Proof } from '../database/proof';
import { clientOf } from '../database/revocable';
import type { Borrower, Connection } from '../database/source';
import { fetch, type Queryable, type Statement } from '../database/sql';
import type { Limits } from './setup';

/** The watchdog has ended a wait for the database, which is an outage. */
export class DeadlineError extends Error {}

/** A transaction got no connection, although the database is answering the loop's other ones. */
export class CrowdedError extends Error {}

/** A call of the handler has exceeded its time limit. */
export class LimitError extends DOMException {
  constructor({ handlerMs }: Limits) {
    const text = `the handler has not returned within ${handlerMs / 1000} s`;
    super(`${text}: raise handlerTimeoutMs if it needs longer`, 'TimeoutError');
  }
}

/** Closes the caller's own connection, for a driver whose socket the library cannot reach. */
export const END_SESSION = 'select pg_terminate_backend(pg_backend_pid())';

/** The sum of the watchdog's ticks, so that a blocked event loop is not mistaken for a silent server. */
export class Clock {
  nowMs = 0;
  /** How often the database has answered the library, and when it last did. */
  answers = 0;
  answeredAtMs = 0;
}

export class Watch implements Borrower {
  readonly earlierAnswers: number;
  readonly proof = new Proof();
  phase: 'starting' | 'library' | 'handler' | 'commit' = 'starting';
  /** Stays undefined with a driver other than pg. */
  connection?: Connection;
  /** Is set when the transaction has begun. */
  sql?: Queryable;
  /** The handler's second argument. */
  transaction?: unknown;
  isConnecting = false;
  isInWork = false;
  /** The commit is late. */
  isInTrouble = false;
  /** The server has said that the transaction is over, although its commit or its handler has not returned. */
  hasEnded = false;
  /** Why the library has given the transaction up. */
  failure?: unknown;
  /** The call of the handler that is running. */
  call?: { result: Promise<unknown>; controller: AbortController; reject(error: unknown): void };
  private waitingSinceMs: number;
  /** The time of `performance.now` at which the handler reaches its limit. */
  private limitAt = Infinity;

  /** @param abandon Rejects the transaction's promise without waiting for the driver. */
  constructor(
    private readonly clock: Clock,
    private readonly limits: Limits,
    private readonly abandon: (error: unknown) => void,
  ) {
    [this.waitingSinceMs, this.earlierAnswers] = [clock.nowMs, clock.answers];
  }

  get deadlineMs(): number {
    return this.limits.deadlineMs;
  }

  get waitedMs(): number {
    return this.clock.nowMs - this.waitingSinceMs;
  }

  get isOverLimit(): boolean {
    return performance.now() >= this.limitAt;
  }

  /** Whether a statement is unanswered. Only pg shows that. */
  get isWaiting(): boolean | undefined {
    const { connection } = this;
    return connection && !connection.isPassedOn?.() && Object(connection.client).readyForQuery === false;
  }

  attach(connection: Connection): void {
    [this.connection, this.isConnecting] = [connection, false];
    this.begin(this.phase);
  }

  /** Starts a new wait. */
  begin(phase: Watch['phase']): void {
    [this.phase, this.waitingSinceMs] = [phase, this.clock.nowMs];
  }

  /** Like `begin`, but keeps a transaction that was given up from continuing when its driver wakes up. */
  proceed(phase: Watch['phase']): void {
    if (this.failure) throw this.failure;
    this.begin(phase);
  }

  /** Runs a statement of the library. */
  async fetch(statement: Statement, setup?: string[]): Promise<string> {
    this.proceed(this.phase);
    const value = await fetch(this.sql as Queryable, statement, setup);
    this.proceed(this.phase === 'starting' ? 'library' : this.phase);
    this.clock.answers++;
    this.clock.answeredAtMs = this.clock.nowMs;
    return value;
  }

  /** Runs the first query of a transaction whose commit can lead to an acknowledgement. It returns a ticket too. */
  async fetchWithTicket(statement: Statement, setup?: string[]): Promise<string> {
    this.hasEnded = false;
    return this.proof.takeTicket(await this.fetch(statement, setup));
  }

  /** Applies the time limit to a handler and its cleanup. */
  async handle<R>(work: () => Promise<R>): Promise<R> {
    this.proceed('handler');
    this.limitAt = performance.now() + this.limits.handlerMs;
    try {
      return await work();
    } finally {
      // A handler that blocks the event loop returns before the watchdog's next tick.
      if (this.isOverLimit) this.end(new LimitError(this.limits));
      this.proceed('library');
    }
  }

  /** Calls the application's handler. If the transaction is given up, this can reject while the call continues. */
  callHandler(handler: (signal: AbortSignal) => Promise<unknown>): Promise<unknown> {
    const controller = new AbortController();
    return new Promise((resolve, reject) => {
      const result = handler(controller.signal);
      this.call = { result, controller, reject };
      result.then(resolve, reject);
    }).finally(() => {
      this.call = undefined;
    });
  }

  /** Closes a pg connection on which a handler has left a result or a COPY open, and returns whether it did. */
  async closeIfLeftOpen(): Promise<boolean> {
    const { client } = this;
    if (!client || !(await isLeftOpen(client, () => this.failure !== undefined))) return false;
    destroy(client);
    return true;
  }

  /** Closes the socket if the driver reveals it, so that the handler's statements fail. */
  disconnect(): void {
    if (this.client) destroy(this.client);
  }

  /** Makes the transaction fail with `error` at once, and frees its connection as far as the driver allows. */
  end(error: unknown): void {
    if (this.failure) return;
    this.failure = error;
    this.abandon(error);
    const { client, connection, call } = this;
    if (client && this.isInWork) destroy(client);
    connection?.discard();
    connection?.reclaim?.();
    // Cancelling a wait for a standby would make the commit visible without it.
    if (this.phase !== 'commit' || this.hasEnded) cancelStatements(this.transaction);
    if (!call) return;
    // After the adapter's rollback, an unknown driver would run the handler's next statement outside the transaction.
    // Its adapter therefore keeps waiting for the handler, and only the session ends.
    if (client || isOrm(this.transaction)) call.reject(error);
    else fetch(this.sql as Queryable, [END_SESSION]).catch(() => {});
    call.controller.abort(error);
  }

  private get client(): Connection['client'] | undefined {
    const borrowed = this.connection?.isPassedOn?.() ? undefined : this.connection?.client;
    return clientOf(this.transaction) ?? clientOf(this.sql) ?? borrowed;
  }
}
