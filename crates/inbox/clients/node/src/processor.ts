/** Runs a handler in an inbox transaction, through failures and database outages. */

import { setTimeout as sleep } from 'node:timers/promises';
import type { ClientBase } from 'pg';
import { type AnyHandler, type AttemptOptions, Attempts } from './attempts';
import { type Database, Pool } from './database';
import { unexpected } from './errors';
import { asInbox, type Inbox, type Message, type Outcome, type Properties } from './inbox';
import { Job } from './scheduler';

/** Writes through its second argument, and neither commits nor rolls back. */
export type Handler<T = ClientBase> = AnyHandler<T>;

export interface ProcessorOptions extends AttemptOptions {
  databaseUrl: string;
}

/** The options with which the application supplies the transactions. */
export interface DatabaseOptions<T> extends AttemptOptions {
  database: Database<T>;
}

/** Returns the source of transactions that the options name, and a function that closes what was opened. */
export function open<T>(options: ProcessorOptions | DatabaseOptions<T>): [Database<T>, () => Promise<void>] {
  const { database, databaseUrl }: Partial<ProcessorOptions & DatabaseOptions<T>> = options;
  if (!database === !databaseUrl) throw new TypeError('either databaseUrl or database is required');
  if (database && typeof database !== 'function') {
    throw unexpected('withPrisma(client), withDrizzle(db) or another Database', database);
  }
  const pool = new Pool(databaseUrl ?? '', options.statementTimeoutMs ?? 30_000);
  return [database ?? (pool.transaction as Database<T>), () => pool.close()];
}

/** Handles one message at a time, in call order, on its own connection or in the transactions of `database`. */
export class Processor<T = ClientBase> {
  readonly inbox: Inbox;
  private readonly attempts: Attempts<T>;
  private readonly disconnect: () => Promise<void>;
  private lastCall: Promise<unknown> = Promise.resolve();

  constructor(
    inbox: Inbox | string,
    private readonly options: ProcessorOptions | DatabaseOptions<T>,
  ) {
    const [database, disconnect] = open(options);
    this.disconnect = disconnect;
    this.inbox = asInbox(inbox);
    this.attempts = new Attempts(this.inbox, database, options, false);
  }

  /**
   * Resolves when the message may be acknowledged. Waits for as long as the database is unusable, because
   * a requeue would use up a delivery.
   *
   * @throws RejectedError if the message must be parked or dead-lettered.
   */
  process(message: Message & Properties, handler: Handler<T>): Promise<Outcome> {
    const job = new Job({ ...message, type: message.type ?? '', headers: message.headers ?? {} });
    return this.enqueue(async () => {
      for (;;) {
        await this.attempts.run([job], handler);
        if (job.rejection) throw job.rejection;
        if (job.outcome) return job.outcome;
        if (this.options.signal?.aborted) await this.attempts.abandon([job]);
        await sleep(Math.max(0, job.due - performance.now()), undefined, { signal: this.options.signal });
      }
    });
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  check(): Promise<void> {
    return this.enqueue(() => this.attempts.check());
  }

  /** Closes the processor's own connections, which rolls back an open transaction. */
  close(): Promise<void> {
    return this.disconnect();
  }

  private enqueue<R>(call: () => Promise<R>): Promise<R> {
    const result = this.lastCall.then(call, call);
    this.lastCall = result;
    return result;
  }
}
