/** Whether a consumer loop is working, for the application's readiness probe. */

import type { Log } from './log';
import type { Metrics } from './metrics';

/** Pass one to `consume`, which keeps it up to date. */
export class Status {
  /** Whether the loop is subscribed and able to handle messages. */
  readonly ready: boolean = false;
  /** Why it is not ready. */
  readonly reason: 'starting' | 'broker' | 'database' | 'full' | 'stuck' | 'stopped' | undefined = 'starting';
  /** The server's message, or an empty string. */
  readonly detail: string = '';
}

/**
 * The first of these that applies is reported. Two others are reported as `database`: `polling` is an error while
 * looking for retries, and `silence` means that the watchdog has found a transaction overdue.
 */
const PROBLEMS = [
  'stopped',
  'database',
  'polling',
  'silence',
  'broker',
  'full',
  'starting',
  'stuck',
] as const;

export type Problem = (typeof PROBLEMS)[number];

function reasonOf(problem?: Problem): Status['reason'] {
  return problem === 'polling' || problem === 'silence' ? 'database' : problem;
}

/** Only a loop has a status. */
export interface HasHealth {
  health?: Health;
}

/** The current problems of a loop. Each is cleared by the code that has set it. */
export class Health {
  private readonly problems = new Map<Problem, string>();
  /** Since when the database has been unusable without a break. */
  private unableSince?: number;
  /** Whether a server has been unusable since the loop was last ready. */
  private hadOutage = false;

  constructor(
    private readonly status: Status,
    private readonly metrics?: Metrics,
    private readonly log?: Log,
  ) {
    if (!(status instanceof Status)) throw new TypeError('status must be the result of new Status()');
    this.set('starting', '');
  }

  get unableMs(): number {
    return this.unableSince === undefined ? 0 : performance.now() - this.unableSince;
  }

  /** @param lastedMs For how long a problem with the database has already existed. */
  set(problem: Problem, detail: string, lastedMs = 0): void {
    if (reasonOf(problem) === 'database')
      this.unableSince = performance.now() - Math.max(lastedMs, this.unableMs);
    this.problems.set(problem, detail.replace(/(:\/\/[^\s:/]*:)\S*@/g, '$1***@').replace(/\s+/g, ' '));
    this.publish();
  }

  clear(problem: Problem): void {
    if (this.problems.delete(problem)) this.publish();
  }

  private publish(): void {
    const first = PROBLEMS.find((problem) => this.problems.has(problem));
    const reason = reasonOf(first);
    if (reason !== 'database') this.unableSince = undefined;
    const current: Status = { ready: !first, reason, detail: (first && this.problems.get(first)) ?? '' };
    Object.assign(this.status, current);
    this.metrics?.setConnected(current.ready || reason === 'full' || reason === 'stuck');
    if (reason === 'database' || reason === 'broker') {
      this.hadOutage = true;
    } else if (this.hadOutage && current.ready) {
      this.hadOutage = false;
      this.log?.warn('reconnected, and ready to handle messages');
    }
  }
}
