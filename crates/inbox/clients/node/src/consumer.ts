/**
 * The consumer loop.
 *
 * A message is acknowledged only after it was committed, deferred or parked, and is never requeued. After a
 * subscription has ended, the loop subscribes again only when it can work. An outage of the database or the parking
 * queue therefore costs at most one delivery, however long it lasts.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { ConsumeMessage } from 'amqplib';
import type { ClientBase } from 'pg';
import { Queue } from './broker/queue';
import { nestedAdapters } from './database/sql';
import type { Handler } from './handling/attempt';
import { backoffMs } from './handling/backoff';
import { asInbox } from './handling/claims';
import { Job } from './handling/job';
import { describeOutage } from './handling/reporter';
import { Retries } from './handling/retries';
import { Runner } from './handling/runner';
import { Scheduler, type SchedulerOptions } from './handling/scheduler';
import { describe } from './model/errors';
import type { Inbox } from './model/message';
import type { Deferring } from './model/options';
import { type AnyOptions, type DatabaseOptions, open, type ProcessorOptions } from './processor';
import { Health, Status } from './telemetry/status';
import { CrowdedError, DeadlineError } from './watchdog/watch';

/** How often a loop checks whether it must give up its subscription. */
const RESIGN_CHECK_MS = 250;

export interface QueueOptions extends SchedulerOptions {
  /** Without `retryForMs`, messages that cannot be handled go to the queue `<queue>.parked`. */
  queue: string;
  /** One URL, or several separated by commas, which are tried in turn. */
  amqpUrl: string;
  /** Is kept up to date, for a readiness probe. */
  status?: Status;
  /** The number that was given to `postrider queue declare --partitions`. It requires `retryForMs`. */
  partitions?: number;
}

export interface ConsumeOptions extends Omit<ProcessorOptions, 'queue'>, QueueOptions {}

class Delivery extends Job {
  constructor(readonly delivery: ConsumeMessage) {
    const { messageId: id = '', type = '', headers, ...properties } = delivery.properties;
    const { redelivered, exchange, routingKey } = delivery.fields;
    super({
      ...properties,
      id,
      type,
      headers: { ...headers },
      body: delivery.content,
      redelivered,
      exchange,
      routingKey,
    });
  }
}

/** Handles each message of a queue once, and each aggregate in order, until `options.signal` is aborted. */
export function consume<T = ClientBase>(
  name: Inbox | string,
  handler: Handler<T>,
  options: (ConsumeOptions | (DatabaseOptions<T> & QueueOptions)) & { retryForMs?: undefined },
): Promise<void>;
/** Also keeps each aggregate in order while its handler fails, by deferring its messages. */
export function consume<T = ClientBase>(
  name: Inbox | string,
  handler: Handler<T>,
  options: Deferring<ConsumeOptions> | Deferring<DatabaseOptions<T> & QueueOptions>,
): Promise<void>;
export async function consume<T>(
  name: Inbox | string,
  handler: Handler<T>,
  options: AnyOptions<T> & QueueOptions,
): Promise<void> {
  const { signal, workers = 1, batchSize = 1, partitions } = options;
  if (partitions != null && options.retryForMs == null) {
    throw new TypeError('partitions requires the option retryForMs');
  }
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
  const retries = runner.deferrals && new Retries(runner, runner.deferrals);
  const { reporter } = runner;
  for (const line of [...pool.warnings, ...queue.warnings]) reporter.warnOnce(line);
  const { watchdog } = runner.calls;
  const health = new Health(options.status ?? new Status(), reporter.metrics);
  reporter.health = health;
  /** How many subscriptions in a row have failed or ended without an acknowledgement. */
  let failures = 0;

  const park = (job: Delivery) => queue.park(job.delivery, inbox.consumer, job.rejection());

  /** Rejects when the subscription has ended and no worker is busy. */
  async function subscribe(): Promise<void> {
    const scheduler = new Scheduler<Delivery>(options);
    let ended: unknown;
    let wake = () => {};
    const changed = () => wake();
    const receive = (item: ConsumeMessage | Error) => {
      if (item instanceof Error) {
        ended ??= item;
        health.set('broker', describe(ended));
      } else {
        scheduler.add(new Delivery(item));
      }
      changed();
    };
    await queue.subscribe(reporter, receive, async (subscription) => {
      const finish = (jobs: Delivery[]) => {
        const done = scheduler.giveBack(jobs);
        subscription.acknowledge(done.map((job) => job.delivery));
        // A parked message would be parked again if it were redelivered.
        if (done.some(({ result }) => result.kind === 'parked' || result.kind === 'stopped'))
          subscription.flush();
        if (done.length > 0) failures = 0;
      };
      const resigning = setInterval(() => {
        const reason = !ended && watchdog.reasonToResign(scheduler.jobs.size > 0);
        if (reason) receive(reason);
      }, RESIGN_CHECK_MS).unref();
      if (!ended) health.clear('broker');
      health.clear('starting');
      signal?.addEventListener('abort', changed);
      for (;;) {
        if (ended) {
          // Other processes take over while this one waits for its handlers or its database.
          subscription.close();
          scheduler.dropReturnedJobs();
        }
        if (signal?.aborted ? scheduler.running === 0 : ended && scheduler.jobs.size === 0) break;
        const taken = signal?.aborted ? Infinity : scheduler.take();
        if (typeof taken !== 'number') {
          // A short batch needs more deliveries, and a redelivered message may crash the process again.
          if (taken.length < batchSize || taken[0]?.message.redelivered) subscription.flush();
          runner
            .advanceInTurn(taken, handler, park)
            .finally(() => finish(taken))
            .catch((error) => {
              ended ??= error;
            })
            .finally(changed);
          continue;
        }
        if (scheduler.running + 1 <= workers || signal?.aborted) subscription.flush();
        const timer = taken < Infinity ? setTimeout(changed, taken) : undefined;
        await new Promise<void>((resolve) => {
          wake = resolve;
        });
        clearTimeout(timer);
      }
      signal?.removeEventListener('abort', changed);
      clearInterval(resigning);
      subscription.flush();
      await runner.abandon(scheduler.jobs);
    });
    throw ended;
  }

  /** Rejects at a shutdown. */
  async function subscribeForEver(): Promise<void> {
    for (;;) {
      let problem: 'database' | 'broker' = 'database';
      try {
        watchdog.throwIfInTrouble();
        await runner.attempt.check();
        if (partitions) await runner.deferrals?.adoptPartitions();
        await runner.warnOfStranded();
        health.clear('database');
        // The search for retries may still fail, and a subscription that ends at once would use up a delivery.
        const reason = watchdog.reasonToResign(false);
        if (reason) throw reason;
        problem = 'broker';
        await subscribe();
      } catch (error) {
        signal?.throwIfAborted();
        reporter.warn(`cannot consume from ${options.queue}, retrying: ${describeOutage(error)}`);
        if (error instanceof DeadlineError) problem = 'database';
        if (!(error instanceof CrowdedError)) health.set(problem, describeOutage(error));
        await sleep(backoffMs(++failures, 5000), undefined, { signal });
      }
    }
  }

  const stopping = new AbortController();
  const stop = () => {
    health.set('stopped', '');
    stopping.abort();
  };
  signal?.addEventListener('abort', stop);
  if (signal?.aborted) stop();
  // One connection more than the workers lets the poll run while all of them are busy.
  const trim = () => pool.trim(Math.floor(workers) + 1);
  const retrying = retries?.run(handler, Math.floor(workers), stopping.signal, trim);
  try {
    await subscribeForEver();
  } catch (error) {
    if (!signal?.aborted) throw error;
  } finally {
    signal?.removeEventListener('abort', stop);
    stop();
    await retrying;
    watchdog.close();
    await pool.close();
  }
}
