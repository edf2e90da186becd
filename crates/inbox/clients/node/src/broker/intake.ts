/** Hands a loop's deliveries to its workers, and stays subscribed for as long as the loop can work. */

import { setTimeout as sleep } from 'node:timers/promises';
import type { ConsumeMessage } from 'amqplib';
import { CrowdedError } from '../deadlines/watch';
import type { Handler } from '../handling/attempt';
import { backoffMs } from '../handling/backoff';
import { Job } from '../handling/job';
import { describeOutage } from '../handling/reporter';
import type { Runner } from '../handling/runner';
import { Scheduler, type SchedulerOptions } from '../handling/scheduler';
import { describe } from '../model/errors';
import type { Health } from '../telemetry/status';
import type { Census } from './census';
import { Handover } from './handover';
import type { Queue } from './queue';
import type { Subscription } from './subscription';

/** How often a loop checks whether it must give up its subscription, or can subscribe again. */
const CHECK_MS = 250;
/** The time after which RabbitMQ no longer counts the consumers that have just left. */
const DEPARTURE_MS = 1000;

const RESIGNED = new Error('the queue is left to other consumers');

export class Delivery extends Job {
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

/** The workers and their calls outlast a subscription. */
export class Intake<T> {
  private readonly scheduler: Scheduler<Delivery>;
  private readonly handover: Handover;
  /** The current subscription, and the function that ends it. */
  private subscription?: Subscription;
  private end?: (reason: unknown) => void;
  /** How many subscriptions in a row have failed or ended without an acknowledgement. */
  private failures = 0;
  private wake = () => {};

  constructor(
    private readonly queue: Queue,
    private readonly runner: Runner<T>,
    private readonly health: Health,
    private readonly handler: Handler<T>,
    private readonly options: SchedulerOptions & { signal?: AbortSignal },
  ) {
    this.scheduler = new Scheduler(options);
    const { deadlineMs } = runner.calls.limits;
    this.handover = new Handover(health, deadlineMs, Boolean(queue.partitions));
  }

  /** Returns after a shutdown, when no worker is busy. */
  async run(): Promise<void> {
    const subscribing = this.subscribeForEver().catch(() => {});
    await this.dispatch();
    await this.runner.abandon(this.scheduler.jobs);
    this.end?.(this.options.signal?.reason);
    await subscribing;
  }

  private async dispatch(): Promise<void> {
    const { scheduler } = this;
    const { signal, workers = 1, batchSize = 1 } = this.options;
    const changed = () => this.wake();
    signal?.addEventListener('abort', changed);
    while (!signal?.aborted || scheduler.running > 0) {
      const taken = signal?.aborted ? Infinity : scheduler.take();
      if (typeof taken !== 'number') {
        // A short batch needs more deliveries, and a redelivered message may crash the process again.
        if (taken.length < batchSize || taken[0]?.message.redelivered) this.subscription?.flush();
        this.runner
          .advanceInTurn(taken, this.handler)
          .catch((error) => this.end?.(error))
          .then(() => this.finish(taken));
        continue;
      }
      if (scheduler.running + 1 <= workers || signal?.aborted) this.subscription?.flush();
      const timer = taken < Infinity ? setTimeout(changed, taken) : undefined;
      await new Promise<void>((resolve) => {
        this.wake = resolve;
      });
      clearTimeout(timer);
    }
    signal?.removeEventListener('abort', changed);
    this.subscription?.flush();
  }

  private finish(jobs: Delivery[]): void {
    const done = this.scheduler.giveBack(jobs);
    this.subscription?.acknowledge(done.map((job) => job.delivery));
    // A message without an id would be stored again if it were redelivered.
    if (done.some(({ result }) => result.kind === 'stopped')) this.subscription?.flush();
    if (done.length > 0) this.failures = 0;
    this.wake();
  }

  /** Rejects at a shutdown. */
  private async subscribeForEver(): Promise<void> {
    const { signal } = this.options;
    for (let hasResigned = false; ;) {
      let problem: 'database' | 'broker' = 'database';
      try {
        // Only leaving shows whether the queue has another consumer.
        // A loop that returns without being able to work would block a standby. Only partitions move on.
        const ifUnattended = hasResigned && Boolean(this.queue.partitions);
        if (hasResigned) await sleep(DEPARTURE_MS, undefined, { signal });
        if (!ifUnattended) await this.prepare();
        problem = 'broker';
        await this.subscribe(ifUnattended);
        hasResigned = false;
      } catch (error) {
        signal?.throwIfAborted();
        this.runner.reporter.warn(
          `cannot consume from ${this.queue.name}, retrying: ${describeOutage(error)}`,
        );
        hasResigned = error === RESIGNED;
        if (hasResigned) continue;
        if (!(error instanceof CrowdedError)) this.health.set(problem, describeOutage(error));
        await sleep(backoffMs(++this.failures, 5000), undefined, { signal });
      }
    }
  }

  /** Waits for a free worker, and rejects unless the loop can work. */
  private async prepare(): Promise<void> {
    const { runner } = this;
    const { signal } = this.options;
    while (!this.scheduler.canSubscribe) await sleep(CHECK_MS, undefined, { signal });
    runner.calls.watchdog.throwIfInTrouble();
    await runner.attempt.check();
    if (this.queue.partitions) await runner.deferrals.adoptPartitions();
    await runner.warnOfStranded();
    this.health.clear('database');
    // The search for retries may still fail, and a subscription that ends again would use up a delivery.
    runner.calls.watchdog.throwIfUnable();
    signal?.throwIfAborted();
    this.handover.noteJoined();
  }

  /** Rejects when the subscription has ended. It resolves if `ifUnattended` has kept it from subscribing. */
  private async subscribe(ifUnattended: boolean): Promise<void> {
    const { scheduler, health } = this;
    let ended: unknown;
    let onEnd = () => {};
    const end = (reason: unknown) => {
      if (ended) return;
      ended = reason ?? new Error('the subscription has ended');
      health.set(ended === RESIGNED ? 'starting' : 'broker', describe(ended));
      [this.subscription, this.end] = [undefined, undefined];
      scheduler.endSubscription();
      onEnd();
    };
    // No job may start before there is a subscription to acknowledge it.
    const early: ConsumeMessage[] = [];
    const receive = (item: ConsumeMessage | Error) => {
      if (item instanceof Error) end(item);
      else if (!this.subscription) early.push(item);
      else if (!ended) this.accept(item);
    };
    await this.queue.subscribe(this.runner.reporter, ifUnattended, receive, async (subscription, census) => {
      if (ended || this.options.signal?.aborted) throw ended ?? this.options.signal?.reason;
      [this.subscription, this.end] = [subscription, end];
      health.clear('broker');
      health.clear('starting');
      for (const item of early.splice(0)) this.accept(item);
      const supervising = setInterval(() => this.supervise(census, end), CHECK_MS).unref();
      await new Promise<void>((resolve) => {
        onEnd = resolve;
      });
      clearInterval(supervising);
      throw ended;
    });
  }

  private accept(item: ConsumeMessage): void {
    if (item.fields.redelivered) this.handover.noteRedelivery();
    this.scheduler.add(new Delivery(item));
    this.wake();
  }

  private async supervise(census: Census, end: (reason: unknown) => void): Promise<void> {
    if (await this.handover.mustResign(() => this.scheduler.holds, census)) end(RESIGNED);
  }
}
