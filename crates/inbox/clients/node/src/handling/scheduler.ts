/** Chooses the messages to handle next, keeping each aggregate in order. It performs no I/O. */

import { backoffMs } from './backoff';
import type { Job } from './job';

export interface SchedulerOptions {
  /** How many aggregates are handled concurrently, each on its own connection. Default: 1. */
  workers?: number;
  /** How many messages may share a transaction. Default: 1. */
  batchSize?: number;
  /** How long a message waits for its batch to fill. Default: 0. */
  batchWaitMs?: number;
  /** How many unacknowledged messages RabbitMQ may deliver. Default: 64. */
  prefetch?: number;
}

/** It depends on no other option, because a change of the prefetch can reorder a quorum queue. */
const PREFETCH = 64;

/** After this time, a running attempt is assumed to have got past the problem of the previous one. */
const SLOW_ATTEMPT_MS = 1000;

/** The jobs of a loop, in delivery order. */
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

  constructor(options: SchedulerOptions) {
    const { workers = 1, batchSize = 1, batchWaitMs = 0, prefetch } = options;
    if (!(workers >= 1 && batchSize >= 1 && batchWaitMs >= 0 && batchWaitMs <= 3_600_000)) {
      throw new TypeError('workers and batchSize must be at least 1, and batchWaitMs between 0 and an hour');
    }
    this.prefetch = prefetch ?? PREFETCH;
    [this.workers, this.batchSize, this.batchWaitMs] = [workers, batchSize, batchWaitMs];
  }

  add(job: J): void {
    const { aggregate_type: type, aggregate_id: id } = job.message.headers;
    if (type != null && id != null) job.key = JSON.stringify([`${type}`, `${id}`]);
    else if (this.workers > 1) job.key = job;
    this.jobs.add(job);
  }

  /**
   * Keeps only the unfinished jobs, each of which holds up its own redelivery and what follows that.
   *
   * If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung call here
   * would fill the prefetch of the next subscription.
   */
  endSubscription(): void {
    const keys = new Map<unknown, symbol>();
    for (const job of this.jobs) {
      if (job.returned) continue;
      if (!keys.has(job.key)) keys.set(job.key, Symbol());
      [job.returned, job.key] = [true, keys.get(job.key)];
    }
    this.dropReturnedJobs();
  }

  /** Whether the current subscription has unacknowledged jobs. */
  get holds(): boolean {
    return [...this.jobs].some((job) => !job.returned);
  }

  /** Whether a worker could handle new messages. A slow call is no obstacle, but a problem is. */
  get canSubscribe(): boolean {
    const longAgo = performance.now() - SLOW_ATTEMPT_MS;
    const isSlow = (job: J) => job.running && job.step.action === 'wait' && job.started <= longAgo;
    return this.hasFreeWorker && [...this.jobs].every((job) => !job.step.problem || isSlow(job));
  }

  private get hasFreeWorker(): boolean {
    return !this.exclusive && this.running + 1 <= this.workers;
  }

  /**
   * Forgets the jobs of an ended subscription, which RabbitMQ delivers again.
   *
   * A job stays while it is running or has something to record. It also stays during a problem, so that the loop
   * subscribes again only when it can work, and an outage uses up one delivery.
   */
  private dropReturnedJobs(): void {
    const dropped = new Set();
    for (const job of this.jobs) {
      const isUnfinished = job.step.problem || job.step.action !== 'wait' || job.noted;
      if (job.running || !job.returned || (isUnfinished && !dropped.has(job.key))) continue;
      dropped.add(job.key);
      this.jobs.delete(job);
    }
    this.full &&= [...this.jobs].some(isFull);
  }

  /** Returns the jobs for one transaction, or the milliseconds after which there may be some. */
  take(): J[] | number {
    if (!this.hasFreeWorker) return Infinity;
    const now = performance.now();
    if (this.outages > 0 && now < this.pausedUntil) return this.pausedUntil - now;
    const batch: J[] = [];
    const [blocked, returned] = [new Set(), new Set()];
    let wake = Infinity;
    for (const job of this.jobs) {
      if (job.returned) returned.add(job.message.id);
      else if (returned.has(job.message.id)) blocked.add(job.key);
      if (blocked.has(job.key)) continue;
      if (this.full && job.step.action !== 'store') {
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
    if (this.full || isFull(first)) this.full = [...this.jobs].some(isFull);
    if (first.step.problem !== 'database') this.outages = 0;
    else if (this.outages === 0) this.pause();
    const settled = jobs.filter((job) => job.done && this.jobs.delete(job));
    if (!first.returned) return settled;
    this.dropReturnedJobs();
    return [];
  }

  private pause(): void {
    this.pausedUntil = performance.now() + backoffMs(++this.outages, 5000);
  }

  private start(jobs: J[]): J[] {
    if (this.outages > 0) this.pause();
    this.running++;
    for (const job of jobs) [job.running, job.started, this.exclusive] = [true, performance.now(), job.alone];
    return jobs;
  }
}

function isFull(job: Job): boolean {
  return job.step.problem === 'full';
}
