/** A message on its way through a consumer. */

import type { Delivered, Message, Outcome, Properties } from '../model/message';
import { withOriginalRoute } from '../model/route';
import { History, type Step } from './policy';
import type { Result } from './result';

/** An attempt that `inbox_take` has started. */
export interface Taken {
  number: string;
  attempt: string;
  source: string;
  id: string;
  aggregate: string | null;
  seq: string | null;
  /** Why the stored message cannot be read, if that is so. */
  defect?: string;
}

/** A delivered or deferred message. Times are those of `performance.now`. */
export class Job {
  readonly message: Delivered;

  // The runner keeps the last result, and the policy's decision about it.
  result: Result = { kind: 'interrupted' };
  readonly history: History;
  step: Step = { action: 'wait' };
  /** The earliest time of the step. */
  due = 0;
  /** The duration of the last attempt. */
  ms = 0;

  // The scheduler handles jobs with equal keys in order.
  key: unknown;
  received = performance.now();
  running = false;
  started = 0;
  /** Its subscription has ended, so RabbitMQ delivers the message again. */
  returned = false;
  /** The job has had an attempt, or may have made a batch fail, so it does not join a batch. */
  tried = false;

  // The store remembers what it has written, which saves round trips.
  /** The inbox has a note that an attempt has started. */
  noted = false;
  hasBaseline = false;

  constructor(
    message: Message & Properties,
    readonly taken?: Taken,
  ) {
    this.message = withOriginalRoute({
      ...message,
      type: message.type ?? '',
      headers: message.headers ?? {},
    });
    this.history = new History(taken !== undefined);
    this.history.losses = Number(taken?.attempt ?? 0);
  }

  get done(): boolean {
    return this.step.action === 'acknowledge';
  }

  /** Whether the next step is an attempt beside which no other handler may run. */
  get alone(): boolean {
    return this.history.alone && this.step.action === 'wait';
  }

  /** What a processor returns for a job that is done. */
  verdict(): Outcome | 'deferred' {
    const { outcome } = this.step;
    return outcome === 'process' || outcome === 'duplicate' || outcome === 'stale' ? outcome : 'deferred';
  }
}
