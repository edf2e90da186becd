/** The options that `consume` and `Processor` share. */

import type { Message, Outcome, Properties } from './message';

export interface AttemptOptions extends RetryOptions {
  /** How long a deferred message is retried before it stops and waits for an operator. Default: three days. */
  retryForMs?: number;
  /** How often a single worker tries a message without an aggregate before others may overtake it. Default: 8. */
  attempts?: number;
  /** The time limit of each call of the handler, after which its message has failed. Default: 60,000. */
  handlerTimeoutMs?: number;
  /** The time limit of each SQL statement, or 0 for that of the handler. Default: 30,000. */
  statementTimeoutMs?: number;
  /**
   * Names the queue in metrics and spans. A `Processor` runs the retries that were stored under this name.
   * Default: the inbox's source.
   */
  queue?: string;
  /** Receives the outcome and the duration of each attempt. */
  onOutcome?(message: Message & Properties, outcome: AnyOutcome, ms: number): void;
}

export type AnyOutcome = Outcome | 'retry' | 'deferred' | 'stopped';

/** `console` and most logging libraries fit this interface. */
export interface Logger {
  /** Receives a line for each conflict, and for each message that is acknowledged without a failure. */
  debug?(line: string): void;
  /** Receives failures, outages, and stale messages. */
  warn(line: string): void;
  /** Receives what needs an operator, such as stopped messages. The default is `warn`. */
  error?(line: string): void;
}

export interface RetryOptions {
  /** Stops at the next wait. A running handler is allowed to finish within its time limit. */
  signal?: AbortSignal;
  /** By default, warnings and errors go to the console. */
  logger?: Logger;
}
