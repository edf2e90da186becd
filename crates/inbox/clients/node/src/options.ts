/** The options that `consume` and `Processor` share. */

import type { RejectedError } from './errors';
import type { Message, Outcome, Properties } from './inbox';
import type { RetryOptions } from './retry';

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
