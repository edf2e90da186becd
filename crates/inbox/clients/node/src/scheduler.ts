/** Chooses the messages to handle next, keeping each aggregate in order. It performs no I/O. */

import type { RejectedError } from './errors';
import type { Delivered, Message, Outcome, Properties } from './inbox';
import { encodeProperties } from './properties';
import { backoffMs } from './retry';

/** An attempt that `inbox_take` has started. */
export interface Taken {
  number: string;
  attempt: string;
  source: string;
  id: string;
  aggregate: string | null;
  seq: string | null;
}

/** The arguments of `inbox_defer` and `inbox_settle` that say why a message was not handled. */
export interface Deferral {
  reason: 'failed' | 'early' | 'poison' | 'mismatch' | 'crashed' | null;
  error: string | null;
}

/** Completes a message, and restores the route of one that an operator has sent through the default exchange. */
function asDelivered(message: Message & Properties): Delivered {
  const delivered = { ...message, type: message.type ?? '', headers: message.headers ?? {} };
  return Object.assign(delivered, originalRoute(message.exchange, delivered.headers));
}

export function originalRoute(
  exchange: string | undefined,
  { postrider_exchange: original, postrider_routing_key: routingKey }: Record<string, unknown> = {},
): { exchange: string; routingKey: string } | undefined {
  const isResent = !exchange && typeof original === 'string' && typeof routingKey === 'string';
  return isResent ? { exchange: original, routingKey } : undefined;
}

/** An unacknowledged or a deferred message, and its retry state. Times are those of `performance.now`. */
export class Job {
  received = performance.now();
  /** Jobs with equal keys are handled in order. */
  key: unknown;
  /** The earliest time of the next attempt. */
  due = 0;
  running = false;
  /** A transaction has reached the job before, so it does not join a batch. */
  tried = false;
  /** No other handler may run beside it, because it may have crashed a process or keeps conflicting. */
  alone = false;
  /** The inbox has a note that an attempt has started. */
  noted = false;
  /** The last attempt lost its database connection. */
  lost = false;
  /** How many tries in a row have failed because of an outage. */
  outages = 0;
  /** The last try could not use the database. The scheduler reads and clears this. */
  unreachable = false;
  /** How many tries have ended in a serialization failure or a deadlock. */
  conflicts = 0;
  /** Why the last try failed, whether or not that counted as an attempt. */
  error?: unknown;
  earlySince?: number;
  /** Set when the message may be acknowledged. */
  outcome?: Outcome;
  /** Set when the message must be parked. */
  rejection?: RejectedError;
  /** Set when the message must be stored, or its retry has not succeeded. */
  deferral?: Deferral;
  /** The last store was refused, because the consumer has reached its limit. */
  full = false;
  /** The message is in the parking queue or among the deferred messages, and may be acknowledged. */
  stored = false;
  /** `inbox_set_baseline` has been called for it. */
  hasBaseline = false;
  /** The duration of the last attempt. */
  ms = 0;
  readonly message: Delivered;
  private encoded?: string;

  constructor(
    message: Message & Properties,
    readonly taken?: Taken,
  ) {
    this.message = asDelivered(message);
  }

  /** Everything but the body, in the form in which it is stored. */
  get properties(): string {
    this.encoded ??= encodeProperties(this.message);
    return this.encoded;
  }
}

export interface SchedulerOptions {
  /** How many aggregates are handled concurrently, each on its own connection. Default: 1. */
  workers?: number;
  /** How many messages may share a transaction. Default: 1. */
  batchSize?: number;
  /** How long a message waits for its batch to fill. Default: 10. */
  batchWaitMs?: number;
  /** How many unacknowledged messages RabbitMQ may deliver. Default: 1, or more for other options. */
  prefetch?: number;
}

/** The jobs of one subscription, in delivery order. */
export class Scheduler<J extends Job> {
  readonly jobs = new Set<J>();
  readonly prefetch: number;
  /** How many workers are busy. */
  running = 0;
  private readonly workers: number;
  private readonly batchSize: number;
  private readonly batchWaitMs: number;
  private exclusive = false;
  /** While a store is refused as `full`, no other delivery is handled. */
  private full = false;
  // During an outage of the database, all workers together make one try after each pause.
  private outages = 0;
  private pausedUntil = 0;

  constructor(options: SchedulerOptions & { retryForMs?: number }) {
    const { workers = 1, batchSize = 1, batchWaitMs = 10, prefetch, retryForMs } = options;
    if (!(workers >= 1 && batchSize >= 1 && batchWaitMs >= 0 && batchWaitMs <= 3_600_000)) {
      throw new TypeError('workers and batchSize must be at least 1, and batchWaitMs between 0 and an hour');
    }
    const enough = Math.min(65535, Math.ceil(workers * Math.max(8, 2 * batchSize)));
    this.prefetch = prefetch ?? Math.max(workers * batchSize === 1 ? 1 : enough, retryForMs ? 32 : 1);
    [this.workers, this.batchSize, this.batchWaitMs] = [workers, batchSize, batchWaitMs];
  }

  add(job: J): void {
    const { aggregate_type: type, aggregate_id: id } = job.message.headers;
    if (type != null && id != null) job.key = JSON.stringify([`${type}`, `${id}`]);
    else if (this.workers > 1) job.key = job;
    this.jobs.add(job);
  }

  /**
   * After the subscription has ended, RabbitMQ delivers everything again. Finishing the jobs that have begun
   * keeps an outage from using up their deliveries.
   */
  dropUntried(): void {
    for (const job of this.jobs) if (!job.tried && !job.running) this.jobs.delete(job);
  }

  /** Returns the jobs for one transaction, or the milliseconds after which there may be some. */
  take(): J[] | number {
    if (this.exclusive || this.running + 1 > this.workers) return Infinity;
    const now = performance.now();
    if (this.outages > 0 && now < this.pausedUntil) return this.pausedUntil - now;
    const batch: J[] = [];
    const blocked = new Set();
    let wake = Infinity;
    for (const job of this.jobs) {
      if (blocked.has(job.key)) continue;
      if (this.full && !job.deferral) {
        blocked.add(job.key);
      } else if (job.running || job.due > now) {
        blocked.add(job.key);
        if (!job.running) wake = Math.min(wake, job.due);
      } else if (job.tried || job.message.redelivered) {
        if (job.alone && this.running > 0) return Infinity;
        return this.start(batch.length > 0 ? batch : [job]);
      } else if (batch.push(job) >= this.batchSize) {
        return this.start(batch);
      }
    }
    if (batch[0]) {
      const fullAt = batch[0].received + this.batchWaitMs;
      if (fullAt <= now || this.jobs.size >= this.prefetch) return this.start(batch);
      wake = Math.min(wake, fullAt);
    }
    return wake - now;
  }

  /** Ends a turn that `take` began. Removes and returns the jobs to acknowledge. */
  giveBack(jobs: J[]): J[] {
    this.running--;
    this.exclusive = false;
    // What is left of a batch does not wait for another to fill.
    for (const job of jobs) [job.running, job.received] = [false, -Infinity];
    const first = jobs[0] as J;
    if (this.full || first.full) this.full = [...this.jobs].some((job) => job.full);
    if (first.unreachable) {
      first.unreachable = false;
      if (this.outages === 0) this.pause();
      for (const job of this.jobs) job.lost &&= job.running; // The outage explains the lost connections.
    } else if (!first.rejection) {
      this.outages = 0;
    }
    return jobs.filter((job) => (job.outcome || job.stored) && this.jobs.delete(job));
  }

  private pause(): void {
    this.pausedUntil = performance.now() + backoffMs(++this.outages, 5000);
  }

  private start(jobs: J[]): J[] {
    if (this.outages > 0) this.pause();
    this.running++;
    for (const job of jobs) [job.running, this.exclusive] = [true, job.alone];
    return jobs;
  }
}
