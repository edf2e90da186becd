/** `console` and most logging libraries fit this interface. */
export interface Logger {
  /** Receives one line per acknowledged message. */
  debug?(line: string): void;
  /** Receives failures, outages, and messages that are parked, stopped or stale. */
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

/** Rejects if `work` takes longer than `ms`. The work itself is not cancelled. */
export function within<T>(ms: number, work: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`no response within ${ms} ms`)), ms);
    work.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
