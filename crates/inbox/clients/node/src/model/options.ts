/** The options that `consume` and `Processor` share. */

import type { RejectedError } from './errors';
import type { Message, Outcome, Properties } from './message';

export interface AttemptOptions extends RetryOptions {
  /** How often the handler may fail. Outages do not count. Default: 8. */
  attempts?: number;
  /** How long a message waits for a missing predecessor. Default: 5,000. */
  earlyWaitMs?: number;
  /** The time limit of each SQL statement, or 0 for none. Default: 30,000. */
  statementTimeoutMs?: number;
  /** Names the queue in metrics and spans. A `Processor` runs the retries that were stored under this name. */
  queue?: string;
  /** Receives the outcome and the duration of each attempt. */
  onOutcome?(
    message: Message & Properties,
    outcome: Outcome | 'retry' | RejectedError['reason'],
    ms: number,
  ): void;
}

export type AnyOutcome = Outcome | 'retry' | RejectedError['reason'] | 'deferred' | 'stopped';

/** Adds `retryForMs` to a type of options. Only with it can an outcome be `deferred` or `stopped`. */
export type Deferring<O> = Omit<O, 'onOutcome'> & {
  /** Stores a message that fails in the database, with the later ones of its aggregate, and retries it this long. */
  retryForMs: number | undefined;
  /** Receives the outcome and the duration of each attempt. */
  onOutcome?(message: Message & Properties, outcome: AnyOutcome, ms: number): void;
};

/** What the library's own code reads. */
export type Settings = Partial<Deferring<AttemptOptions>>;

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
