import { setTimeout as sleep } from 'node:timers/promises';
import { describe } from './errors';

/** `console` and most logging libraries fit this interface. */
export interface Logger {
  /** Receives one line per acknowledged message. */
  debug?(line: string): void;
  /** Receives failures, outages and parked messages. */
  warn(line: string): void;
}

export interface RetryOptions {
  /** Stops at the next wait. A running handler is allowed to finish. */
  signal?: AbortSignal;
  /** By default, warnings go to the console. */
  logger?: Logger;
}

export function warn({ logger = console }: RetryOptions, line: string): void {
  logger.warn(line);
}

export function backoffMs(failures: number, longestMs: number): number {
  return Math.min(longestMs, 100 * 2 ** (failures - 1)) * (0.8 + 0.4 * Math.random());
}

/** Logs and paces the retries of an operation that is never given up. */
export class Outage {
  failures = 0;

  constructor(
    private readonly what: string,
    private readonly options: RetryOptions,
  ) {}

  async waitAfter(error: unknown): Promise<void> {
    this.options.signal?.throwIfAborted();
    warn(this.options, `${this.what}, retrying: ${describe(error)}`);
    await sleep(backoffMs(++this.failures, 5000), undefined, { signal: this.options.signal });
  }
}

/** Rejects if `work` takes longer than `ms`. The work itself is not cancelled. */
export function within<T>(ms: number, work: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`no response within ${ms} ms`)), ms);
    work.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
