/** Writes to the application's logger, whose errors must not reach the library. */

import { describe, readable } from '../model/errors';
import type { RetryOptions } from '../model/options';

/** Calls a callback without waiting for it. It may be asynchronous, and an unhandled rejection would end the process. */
export function callApplication(callback: () => unknown, onError: (error: unknown) => void): void {
  const failed = (error: unknown) => onError(readable(error));
  try {
    const result = callback();
    if (typeof Object(result).then === 'function') Promise.resolve(result).catch(failed);
  } catch (error) {
    failed(error);
  }
}

export type Level = 'debug' | 'warn' | 'error';

export class Log {
  private readonly warned = new Set<string>();

  constructor(private readonly destination: Pick<RetryOptions, 'logger'>) {}

  warn(line: string): void {
    this.write('warn', line);
  }

  warnOnce(line: string): void {
    if (!this.warned.has(line)) this.warn(line);
    this.warned.add(line);
  }

  protected write(level: Level, line: string): void {
    const { logger = console } = this.destination;
    callApplication(
      () => (logger[level] ?? logger.warn).call(logger, line),
      (error) => process.emitWarning(`the logger failed (${describe(error)}) to write: ${line}`),
    );
  }
}
