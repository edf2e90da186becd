/** The consumer's metrics, which are recorded only if `@opentelemetry/api` is installed. */

import type { Counter, Histogram, Meter, UpDownCounter } from '@opentelemetry/api';
import { api } from './api';

/** A Prometheus exporter adds `_total` to these names. */
const COUNTERS = {
  handled: 'Messages whose work was committed.',
  duplicates: 'Deliveries of messages that were already handled.',
  mismatches: 'Deliveries of a handled id with different content.',
  early: 'Claims that came before a predecessor. One message can count several times.',
  stale: 'Deliveries whose sequence number was already passed.',
  retries: 'Failures that are followed by another attempt.',
  deferred: 'Messages stored as deferred.',
  stopped: 'Times that a deferred message was stopped.',
  unique_violations: 'Handler failures on a unique constraint, often a duplicate under another id.',
};

export type CounterName = keyof typeof COUNTERS;

/** OpenTelemetry's default boundaries are meant for milliseconds. */
const SECONDS = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60];

export class Metrics {
  private readonly counters = new Map<string, Counter>();
  private readonly inProgress: UpDownCounter;
  private readonly duration: Histogram;
  private connection?: UpDownCounter;
  private connected = 0;

  /** Every counter starts at zero, so that Prometheus sees its first increase. */
  private constructor(
    private readonly meter: Meter,
    private readonly labels: { consumer: string; queue: string },
  ) {
    for (const [name, description] of Object.entries(COUNTERS)) {
      const counter = meter.createCounter(`postrider_inbox_${name}`, { description });
      counter.add(0, labels);
      this.counters.set(name, counter);
    }
    this.inProgress = meter.createUpDownCounter('postrider_inbox_in_progress', {
      description: 'Messages being handled now.',
    });
    this.inProgress.add(0, labels);
    this.duration = meter.createHistogram('postrider_inbox_handler_seconds', {
      description: 'Handler duration, whether it succeeded or failed.',
      unit: 's',
      advice: { explicitBucketBoundaries: SECONDS },
    });
  }

  static create(consumer: string, queue: string): Metrics | undefined {
    // The API has had metrics since version 1.3.
    return api?.metrics && new Metrics(api.metrics.getMeter('postrider'), { consumer, queue });
  }

  count(name: CounterName): void {
    this.counters.get(name)?.add(1, this.labels);
  }

  /** The series exists from the first call, so a `Processor` does not have it. */
  setConnected(connected: boolean): void {
    this.connection ??= this.meter.createUpDownCounter('postrider_inbox_connected', {
      description: '1 while consuming, 0 while waiting for the broker or the database.',
    });
    this.connection.add(Number(connected) - this.connected, this.labels);
    this.connected = Number(connected);
  }

  async measure(handle: () => Promise<unknown>): Promise<void> {
    const started = performance.now();
    this.inProgress.add(1, this.labels);
    try {
      await handle();
    } finally {
      this.inProgress.add(-1, this.labels);
      this.duration.record((performance.now() - started) / 1000, this.labels);
    }
  }
}
