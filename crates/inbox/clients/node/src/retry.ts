/** `console` and most logging libraries fit this interface. */
export interface Logger {
  /** Receives a line for each conflict, and for each message that is acknowledged without a failure. */
  debug?(line: string): void;
  /** Receives failures, outages, and stale messages. */
  warn(line: string): void;
  /** Receives what needs an operator, such as parked and stopped messages. The default is `warn`. */
  error?(line: string): void;
}

export interface RetryOptions {
  /** Stops at the next wait. A running handler is allowed to finish. */
  signal?: AbortSignal;
  /** By default, warnings and errors go to the console. */
  logger?: Logger;
}

/** A pause that is 100 ms after the first failure. */
export function doublingMs(failures: number, longestMs: number): number {
  return Math.min(longestMs, 100 * 2 ** (failures - 1));
}

export function jittered(ms: number): number {
  return ms * (0.8 + 0.4 * Math.random());
}

export function backoffMs(failures: number, longestMs: number): number {
  return jittered(doublingMs(failures, longestMs));
}

export function shuffled<T>(items: T[]): T[] {
  return items
    .map((item) => ({ item, key: Math.random() }))
    .sort((a, b) => a.key - b.key)
    .map(({ item }) => item);
}

/** Rejects if `work` takes longer than `ms`. The work itself is not cancelled. */
export function within<T>(ms: number, work: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`no response within ${ms} ms`)), ms);
    work.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
