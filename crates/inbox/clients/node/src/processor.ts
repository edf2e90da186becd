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
 * Handles one message at a time, in call order, on its own connection or in the transactions of `database`.
 *
 * It defers a message that fails only once `runDue` has been called, or if it has the option `retryForMs`. Until then,
 * nothing would retry that message, so `process` keeps trying it.
 */
export class Processor<T = ClientBase> {
  readonly inbox: Inbox;
  private readonly runner: Runner<T>;
  private readonly retries: Retries<T>;
  private readonly pool: Pool;
  private readonly signal?: AbortSignal;
  /** Whether `database` was made from a test's transaction, so that retries have no connection of their own. */
  private readonly isNested: boolean;
  private lastCall: Promise<unknown> = Promise.resolve();
  private retrying = false;

  constructor(inbox: Inbox | string, options: ProcessorOptions | DatabaseOptions<T>);
  constructor(inbox: Inbox | string, options: AnyOptions<T>) {
    const [database, pool] = open(options);
    [this.pool, this.signal] = [pool, options.signal];
    this.isNested = options.database !== undefined && nestedAdapters.has(options.database);
    this.inbox = asInbox(inbox);
    this.runner = new Runner(this.inbox, database, options, { isAttended: options.retryForMs != null });
    this.retries = new Retries(this.runner);
    for (const line of pool.warnings) this.runner.reporter.warn(line);
  }

  /**
   * Resolves when the message may be acknowledged. Waits for as long as the database is unusable, or has no room
   * for a deferred message, because a requeue would use up a delivery.
   *
   * @throws RejectedError if the message must be dead-lettered, which never happens once the processor defers.
   */
  process(message: Message & Properties, handler: Handler<T>): Promise<Outcome | 'deferred'> {
    const [job, { signal }] = [new Job(message), this];
    return this.enqueue(async () => {
      const body: unknown = message.body;
      if (typeof body !== 'string' && !ArrayBuffer.isView(body)) throw unexpected('a Buffer as body', body);
      await this.runner.warnOfStranded();
      for (;;) {
        await this.runner.advanceInTurn([job], handler);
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

  /**
   * Runs the deferred messages that are due, one after another, and returns their number. Call it about once a
   * second. It logs database errors instead of rejecting, and returns 0 while an earlier call is still running.
   */
  async runDue(handler: Handler<T>): Promise<number> {
    this.runner.deferrals.isAttended = true;
    if (this.retrying) return 0;
    this.retrying = true;
    const run = async () => {
      await this.runner.warnOfStranded();
      return this.retries.runDue(handler, this.signal);
    };
    try {
      return await (this.isNested ? this.enqueue(run) : run());
    } finally {
      this.retrying = false;
    }
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  check(): Promise<void> {
    return this.enqueue(async () => {
      await this.runner.attempt.check();
      await this.runner.warnOfStranded();
    });
  }

  /** Closes the processor's own connections, which rolls back an open transaction. */
  close(): Promise<void> {
    this.runner.calls.watchdog.close();
    return this.pool.close();
  }

  private enqueue<R>(call: () => Promise<R>): Promise<R> {
    const result = this.lastCall.then(call, call);
    this.lastCall = result;
    return result;
  }
}
