/**
 * The consumer loop.
 *
 * A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
 * connection is lost, the loop finishes the messages that it has begun before it subscribes again. An outage
 * of the database or the parking queue therefore costs at most one delivery, however long it lasts.
 */

import type { ConsumeMessage } from 'amqplib';
import type { ClientBase } from 'pg';
import { Attempts } from './attempts';
import { Queue } from './broker';
import { describe } from './errors';
import { asInbox, type Inbox } from './inbox';
import { type DatabaseOptions, type Handler, open, type ProcessorOptions } from './processor';
import { backoffMs, Outage, warn } from './retry';
import { Job, Scheduler, type SchedulerOptions } from './scheduler';

export interface QueueOptions extends SchedulerOptions {
  /** Messages that cannot be handled go to the queue `<queue>.parked`. */
  queue: string;
  /** One URL, or several separated by commas, which are tried in turn. */
  amqpUrl: string;
}

export interface ConsumeOptions extends ProcessorOptions, QueueOptions {}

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
export async function consume<T = ClientBase>(
  name: Inbox | string,
  handler: Handler<T>,
  options: ConsumeOptions | (DatabaseOptions<T> & QueueOptions),
): Promise<void> {
  const { signal, workers = 1 } = options;
  const queue = new Queue(options.amqpUrl, options.queue, new Scheduler(options).prefetch);
  const inbox = asInbox(name);
  const [database, disconnect] = open(options);
  const attempts = new Attempts(inbox, database, options, workers > 1);
  const outage = new Outage(`cannot consume from ${options.queue}`, options);

  async function work(jobs: Delivery[]): Promise<void> {
    const job = jobs[0] as Delivery;
    if (!job.rejection) await attempts.run(jobs, handler);
    if (!job.rejection) return;
    try {
      await queue.park(job.delivery, inbox.consumer, job.rejection);
      job.parked = true;
      warn(options, `${job.message.id}: ${job.rejection.reason}, parked: ${job.rejection.message}`);
    } catch (error) {
      warn(options, `cannot park message ${job.message.id}, retrying: ${describe(error)}`);
      job.due = performance.now() + backoffMs(++job.outages, 5000);
    }
  }

  /** Rejects when the subscription has ended and no worker is busy. */
  async function subscribe(): Promise<void> {
    const scheduler = new Scheduler<Delivery>(options);
    let ended: unknown;
    let wake = () => {};
    const changed = () => wake();
    const receive = (item: ConsumeMessage | Error) => {
      if (item instanceof Error) ended ??= item;
      else scheduler.add(new Delivery(item));
      changed();
    };
    await queue.subscribe(receive, async (acknowledge) => {
      const finish = (jobs: Delivery[]) => {
        for (const job of scheduler.giveBack(jobs)) {
          acknowledge(job.delivery);
          if (job.outcome) options.logger?.debug?.(`${job.message.id}: ${job.outcome}`);
          outage.failures = 0;
        }
      };
      signal?.addEventListener('abort', changed);
      for (;;) {
        if (ended) scheduler.dropUntried();
        if (signal?.aborted ? scheduler.running === 0 : ended && scheduler.jobs.size === 0) break;
        const taken = signal?.aborted ? Infinity : scheduler.take();
        if (typeof taken !== 'number') {
          work(taken)
            .finally(() => finish(taken))
            .catch((error) => {
              ended ??= error;
            })
            .finally(changed);
          continue;
        }
        const timer = taken < Infinity ? setTimeout(changed, taken) : undefined;
        await new Promise<void>((resolve) => {
          wake = resolve;
        });
        clearTimeout(timer);
      }
      signal?.removeEventListener('abort', changed);
      await attempts.abandon(scheduler.jobs);
    });
    throw ended;
  }

  try {
    for (;;) {
      await attempts
        .check()
        .then(subscribe)
        .catch((error) => outage.waitAfter(error));
    }
  } catch (error) {
    if (!signal?.aborted) throw error;
  } finally {
    await disconnect();
  }
}
