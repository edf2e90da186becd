/** Runs a handler in an inbox transaction, through failures and database outages. */

import { setTimeout as sleep } from 'node:timers/promises';
import type { ClientBase } from 'pg';
import { borrowing } from './database/application-pool';
import { Pool } from './database/own-pool';
import type { Source } from './database/source';
import { type Database, nestedAdapters } from './database/sql';
import { parseDatabaseUrl } from './database/url';
import type { Handler } from './handling/attempt';
import { asInbox } from './handling/claims';
import { Job } from './handling/job';
import { Retries } from './handling/retries';
import { Runner } from './handling/runner';
import { unexpected } from './model/errors';
import type { Inbox, Message, Outcome, Properties } from './model/message';
import type { AttemptOptions } from './model/options';

/** The options with which the library opens its own connections. */
export interface ProcessorOptions extends AttemptOptions {
  databaseUrl: string;
}

/** The options with which the application supplies the transactions. */
export interface DatabaseOptions<T> extends AttemptOptions {
  database: Database<T>;
}

/** Either kind of options, as the library's own code reads them. */
export type AnyOptions<T> = AttemptOptions & { databaseUrl?: string; database?: Database<T> };

/** Returns the source of transactions that the options name, and the library's pool, which may stay unused. */
export function open<T>(options: AnyOptions<T>): [Source<T>, Pool] {
  const { database, databaseUrl } = options;
  if (!database === !databaseUrl) throw new TypeError('either databaseUrl or database is required');
  if (database && typeof database !== 'function') {
    throw unexpected('withPrisma(client), withDrizzle(db) or another Database', database);
  }
  const pool = new Pool(databaseUrl ? parseDatabaseUrl(databaseUrl) : { hosts: [] });
  return [database ? borrowing(database) : (pool.transaction as Source<T>), pool];
}

/**
 * Handles the messages that a framework has received, one at a time and in call order, on its own connections or in
 * the transactions of `database`.
 *
 * A message that fails is deferred. The processor retries it with the same handler until `close` is called.
 *
 * In a test, `database` can be an adapter around an open transaction, which the test can roll back. The processor then
 * runs no retries. `consume` refuses such an adapter.
 */
export class Processor<T = ClientBase> {
  readonly inbox: Inbox;
  private readonly runner: Runner<T>;
  private readonly pool: Pool;
  private readonly closing = new AbortController();
  private readonly signal: AbortSignal;
  private readonly retrying?: Promise<void>;
  private lastCall: Promise<unknown> = Promise.resolve();

  constructor(inbox: Inbox | string, handler: Handler<T>, options: ProcessorOptions | DatabaseOptions<T>);
  constructor(
    inbox: Inbox | string,
    private readonly handler: Handler<T>,
    options: AnyOptions<T>,
  ) {
    if (typeof handler !== 'function') throw unexpected('the handler as the second argument', handler);
    const [database, pool] = open(options);
    const signal = AbortSignal.any([this.closing.signal, ...(options.signal ? [options.signal] : [])]);
    [this.inbox, this.pool, this.signal] = [asInbox(inbox), pool, signal];
    this.runner = new Runner(this.inbox, database, { ...options, signal });
    for (const line of pool.warnings) this.runner.reporter.warn(line);
    // Retries would share the connection of a test's transaction with the test itself.
    if (!nestedAdapters.has(database)) this.retrying = new Retries(this.runner).run(handler, 1, signal);
  }

  /**
   * Resolves when the message may be acknowledged. Waits for as long as the database is unusable, or has no room
   * for a deferred message, because a requeue would use up a delivery.
   *
   * Rejects if `close` or the option `signal` stops the processor first. Leave the message unacknowledged in that case.
   */
  process(message: Message & Properties): Promise<Outcome | 'deferred'> {
    const [job, { signal }] = [new Job(message), this];
    return this.enqueue(async () => {
      const body: unknown = message.body;
      if (typeof body !== 'string' && !ArrayBuffer.isView(body)) throw unexpected('a Buffer as body', body);
      signal.throwIfAborted();
      await this.runner.warnOfStranded();
      for (;;) {
        await this.runner.advanceInTurn([job], this.handler);
        if (job.done) return job.verdict();
        try {
          await sleep(Math.max(0, job.due - performance.now()), undefined, { signal });
        } catch (error) {
          await this.runner.abandon([job]);
          throw error;
        }
      }
    });
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  check(): Promise<void> {
    return this.enqueue(async () => {
      await this.runner.attempt.check();
      await this.runner.warnOfStranded();
    });
  }

  /** Stops the retries, waits for the handler's running calls, and closes the processor's own connections. */
  async close(): Promise<void> {
    this.closing.abort();
    await Promise.allSettled([this.retrying, this.lastCall]);
    await this.pool.close();
  }

  private enqueue<R>(call: () => Promise<R>): Promise<R> {
    const result = this.lastCall.then(call, call);
    this.lastCall = result;
    return result;
  }
}
