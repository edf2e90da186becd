/** Tells the application what happens: through the log, `onOutcome`, the metrics and the status. */

import { isMissingInbox } from '../database/errors';
import { describe, sqlstate, stackOf } from '../model/errors';
import type { AnyOutcome, AttemptOptions } from '../model/options';
import { callApplication, type Level, Log } from '../telemetry/log';
import { type CounterName, Metrics } from '../telemetry/metrics';
import type { HasHealth, Health } from '../telemetry/status';
import { aggregateOf } from './claims';
import type { Job } from './job';
import type { Kind } from './result';

const FULL =
  'the consumer has reached its limit of deferred messages, and takes no others until there is room: ' +
  'see `postrider inbox list`, or raise the limit in postrider.inbox_limit';

const RESULT_COUNTERS: Partial<Record<Kind, CounterName>> = {
  early: 'early',
  mismatch: 'mismatches',
};

const OUTCOME_COUNTERS: Partial<Record<AnyOutcome, CounterName>> = {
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

type Line = [level: Level, text: string, error?: unknown];

export class Reporter extends Log implements HasHealth {
  readonly metrics?: Metrics;
  health?: Health;
  /** The jobs that wait for room among the deferred messages. */
  private readonly full = new Set<Job>();
  private fullLoggedUntil = 0;

  constructor(
    consumer: string,
    private readonly options: AttemptOptions,
  ) {
    super(options);
    this.metrics = Metrics.create(consumer, options.queue ?? '');
  }

  /** Reports the job's last result, and the step that the policy has chosen. */
  report(job: Job): void {
    if (this.health) this.updateStatus(job, this.health);
    if (this.metrics) updateMetrics(job, this.metrics);
    const line = this.lineAbout(job);
    if (line) this.log(job, line);
    const { outcome } = job.step;
    if (!outcome) return;
    callApplication(
      () => this.options.onOutcome?.(job.message, outcome, job.ms),
      (error) => this.log(job, ['error', `onOutcome failed: ${describe(error)}`, error]),
    );
  }

  /** Any job can show that an outage has ended. A lack of room lasts until its own jobs continue. */
  private updateStatus(job: Job, health: Health): void {
    const { problem } = job.step;
    if (problem) health.set(problem, problem === 'full' ? FULL : (job.result.text ?? ''));
    if (problem === 'database') return;
    health.clear('database');
    if (problem === 'full') this.full.add(job);
    else if (this.full.delete(job) && this.full.size === 0) health.clear('full');
  }

  /** A failure is logged when it has been stored, together with what has become of the message. */
  private lineAbout({ message, result, step: { cause, outcome } }: Job): Line | undefined {
    if (outcome === 'retry' && result === cause)
      return ['warn', `failed, retrying: ${result.text}`, result.error];
    switch (result.kind) {
      case 'process':
      case 'duplicate':
        return ['debug', result.kind];
      case 'stale': {
        const seq = message.headers.aggregate_seq;
        return ['warn', `stale: the aggregate has passed number ${seq}, so the message was not handled`];
      }
      case 'conflict':
        return ['debug', `conflict: ${result.text}`];
      case 'lost':
        return ['warn', `lost the database connection: ${result.text}`, result.error];
      case 'outage':
        return ['warn', `cannot use the database, retrying: ${result.text}`];
      case 'crowded':
        return ['warn', `waiting for a database connection: ${result.text}`];
      case 'locked':
      case 'contended':
        return ['warn', `waiting for a lock: ${result.text}`];
      case 'worn':
        return ['warn', 'delivered many times, so it is deferred before the broker drops it'];
      case 'retrying':
      case 'blocked':
        return cause
          ? ['warn', `${cause.kind}, deferred: ${cause.text}`, cause.error]
          : ['debug', 'deferred'];
      case 'stopped': {
        const why = cause?.text ?? 'that command shows the reason';
        return [
          'error',
          `stopped until an operator acts, see \`postrider inbox list\`: ${why}`,
          cause?.error,
        ];
      }
      case 'full': {
        // A consumer at its limit reaches it again with almost every message.
        const isNew = performance.now() >= this.fullLoggedUntil;
        this.fullLoggedUntil = performance.now() + 60_000;
        return isNew ? ['error', FULL] : undefined;
      }
      default:
        return undefined;
    }
  }

  /** Logs a line about a message, followed by the stack of the error. */
  private log(job: Job, [level, text, error]: Line): void {
    if (level === 'debug' && !this.options.logger?.debug) return;
    this.write(level, `${about(job, text)}${error instanceof Error ? `\n${stackOf(error)}` : ''}`);
  }
}

function updateMetrics({ result: { kind, error }, step: { outcome }, taken }: Job, metrics: Metrics): void {
  for (const counter of [RESULT_COUNTERS[kind], outcome && OUTCOME_COUNTERS[outcome]]) {
    if (counter) metrics.count(counter);
  }
  if (!taken && (kind === 'retrying' || kind === 'blocked' || kind === 'stopped')) metrics.count('deferred');
  if ((kind === 'failed' || kind === 'poison') && sqlstate(error) === '23505')
    metrics.count('unique_violations');
}

function about({ message, taken }: Job, text: string): string {
  const aggregate = taken?.aggregate ?? aggregateOf(message);
  return `${message.id}: ${text}${aggregate ? ` (aggregate ${aggregate})` : ''}`;
}
