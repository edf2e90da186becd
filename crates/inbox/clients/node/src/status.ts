/** Whether a consumer loop is working, for the application's readiness probe. */

import type { Metrics } from './metrics';

/** Pass one to `consume`, which keeps it up to date. */
export class Status {
  /** Whether the loop is subscribed and able to handle messages. */
  readonly ready: boolean = false;
  /** Why it is not ready. */
  readonly reason: 'starting' | 'broker' | 'database' | 'parking' | 'full' | 'stopped' | undefined =
    'starting';
  /** The server's message, or an empty string. */
  readonly detail: string = '';
}

/**
 * The first of these that applies is reported. Two others are reported as `database`: `polling` is an error while
 * looking for retries, and `silence` means that a running transaction or its heartbeats get no answer.
 */
const PROBLEMS = [
  'stopped',
  'database',
  'polling',
  'silence',
  'broker',
  'parking',
  'full',
  'starting',
] as const;

export type Problem = (typeof PROBLEMS)[number];

/** The current problems of a loop. Each is cleared by the code that has set it. */
export class Health {
  private readonly problems = new Map<Problem, string>();

  constructor(
    private readonly status: Status,
    private readonly metrics?: Metrics,
  ) {
    if (!(status instanceof Status)) throw new TypeError('status must be the result of new Status()');
    this.set('starting', '');
  }

  set(problem: Problem, detail: string): void {
    this.problems.set(problem, detail.replace(/(:\/\/[^\s:/]*:)\S*@/g, '$1***@').replace(/\s+/g, ' '));
    this.publish();
  }

  clear(problem: Problem): void {
    if (this.problems.delete(problem)) this.publish();
  }

  private publish(): void {
    const first = PROBLEMS.find((problem) => this.problems.has(problem));
    const reason = first === 'polling' || first === 'silence' ? 'database' : first;
    const current: Status = { ready: !first, reason, detail: (first && this.problems.get(first)) ?? '' };
    Object.assign(this.status, current);
    this.metrics?.setConnected(current.ready || reason === 'parking' || reason === 'full');
  }
}
