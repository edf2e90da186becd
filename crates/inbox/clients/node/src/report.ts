/** Tells the application what happens: through the log, `onOutcome`, the metrics and the status. */

import { isMissingInbox } from './database';
import { describe, stackOf } from './errors';
import { aggregateOf } from './inbox';
import { type CounterName, Metrics } from './metrics';
import type { AnyOutcome, Settings } from './options';
import { backoffMs, warn } from './retry';
import type { Job } from './scheduler';
import type { Health } from './status';

const COUNTED: Partial<Record<AnyOutcome, CounterName>> = {
  process: 'handled',
  duplicate: 'duplicates',
  stale: 'stale',
  retry: 'retries',
  stopped: 'stopped',
};

/** Describes an error that keeps the library from using the database. */
export function describeOutage(error: unknown): string {
  return `${describe(error)}${isMissingInbox(error) ? ': run `postrider init --inbox`' : ''}`;
}

export class Reporter {
  readonly metrics?: Metrics;
  /** Only a loop has a status. */
  health?: Health;
  private readonly warned = new Set<string>();

  constructor(
    consumer: string,
    private readonly options: Settings,
  ) {
    this.metrics = Metrics.create(consumer, options.queue ?? '');
  }

  warn(line: string): void {
    warn(this.options, line);
  }

  warnOnce(line: string): void {
    if (!this.warned.has(line)) this.warn(line);
    this.warned.add(line);
  }

  /** Logs a line about a message, followed by the stack of the handler's error. */
  warnAbout(job: Job, text: string, error?: unknown): void {
    this.warn(`${about(job, text)}${error instanceof Error ? `\n${stackOf(error)}` : ''}`);
  }

  debugAbout(job: Job, text: string): void {
    this.options.logger?.debug?.(about(job, text));
  }

  /** Reports that a job cannot use the database, and sets the time of its next try. */
  outage(job: Job, error: unknown): void {
    this.warnAbout(job, `cannot use the database, retrying: ${describeOutage(error)}`);
    this.health?.set('database', describeOutage(error));
    [job.lost, job.unreachable, job.due] = [false, true, performance.now() + backoffMs(++job.outages, 5000)];
  }

  /** Reports how an attempt has ended. */
  outcome(job: Job, outcome: AnyOutcome): void {
    const counter = COUNTED[outcome];
    if (counter) this.metrics?.count(counter);
    if (outcome === 'stale') {
      const seq = job.message.headers.aggregate_seq;
      this.warnAbout(job, `stale: the aggregate has passed number ${seq}, so the message was not handled`);
    }
    try {
      this.options.onOutcome?.(job.message, outcome, job.ms);
    } catch (error) {
      this.warnAbout(job, `onOutcome failed: ${describe(error)}`, error);
    }
  }
}

function about({ message, taken }: Job, text: string): string {
  const aggregate = taken?.aggregate ?? aggregateOf(message);
  return `${message.id}: ${text}${aggregate ? ` (aggregate ${aggregate})` : ''}`;
}
