/**
 * The consumer loop.
 *
 * A message is acknowledged only after it was committed or deferred, and is never requeued. After a
 * subscription has ended, the loop subscribes again only when it can work. An outage of the database
 * therefore costs at most one delivery, however long it lasts.
 */

import type { ClientBase } from 'pg';
import { Intake } from './broker/intake';
import { Queue } from './broker/queue';
import { nestedAdapters } from './database/sql';
import type { Handler } from './handling/attempt';
import { asInbox } from './handling/claims';
import { Retries } from './handling/retries';
import { Runner } from './handling/runner';
import { Scheduler, type SchedulerOptions } from './handling/scheduler';
import type { Inbox } from './model/message';
import { type AnyOptions, type DatabaseOptions, open, type ProcessorOptions } from './processor';
import { Health, Status } from './telemetry/status';

/** The options that a loop has in addition to those of a `Processor`. */
export interface QueueOptions extends SchedulerOptions {
  queue: string;
  /** One URL, or several separated by commas, which are tried in turn. */
  amqpUrl: string;
  /** Is kept up to date, for a readiness probe. */
  status?: Status;
  /** The number that was given to `postrider queue declare --partitions`. */
  partitions?: number;
}

/** The options of a loop that opens its own connections. */
export interface ConsumeOptions extends Omit<ProcessorOptions, 'queue'>, QueueOptions {}

/** Handles each message of a queue once, and each aggregate in order, until `options.signal` is aborted. */
export function consume<T = ClientBase>(
  name: Inbox | string,
  handler: Handler<T>,
  options: ConsumeOptions | (DatabaseOptions<T> & QueueOptions),
): Promise<void>;
export async function consume<T>(
  name: Inbox | string,
  handler: Handler<T>,
  options: AnyOptions<T> & QueueOptions,
): Promise<void> {
  const { signal, workers = 1, partitions } = options;
  const queue = new Queue(options.amqpUrl, options.queue, new Scheduler(options).prefetch, partitions);
  const inbox = asInbox(name);
  if (options.database && nestedAdapters.has(options.database)) {
    throw new TypeError(
      "give the adapter the ORM's client, not a transaction: all messages would share its connection. " +
        'In a test, use a Processor, or deliver() of postrider/testing',
    );
  }
  const [database, pool] = open(options);
  const runner = new Runner(inbox, database, options, workers);
  const retries = new Retries(runner);
  const { reporter } = runner;
  for (const line of [...pool.warnings, ...queue.warnings]) reporter.warnOnce(line);
  const health = new Health(options.status ?? new Status(), reporter.metrics, reporter);
  reporter.health = health;

  const stopping = new AbortController();
  const stop = () => {
    health.set('stopped', '');
    stopping.abort();
  };
  signal?.addEventListener('abort', stop);
  if (signal?.aborted) stop();
  // One connection more than the workers lets the poll run while all of them are busy.
  const trim = () => pool.trim(Math.floor(workers) + 1);
  const retrying = retries.run(handler, Math.floor(workers), stopping.signal, trim);
  try {
    await new Intake(queue, runner, health, handler, options).run();
  } finally {
    signal?.removeEventListener('abort', stop);
    stop();
    await retrying;
    await pool.close();
  }
}
