/**
 * Decides what happens to a message after each result. It performs no I/O and reads no clock.
 *
 * The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
 */

import type { RejectedError } from '../model/errors';
import type { AnyOutcome } from '../model/options';
import { doublingMs } from './backoff';
import type { Result } from './result';

/** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
const CONFLICTS_BEFORE_ALONE = 5;
/** Further conflicts count as failures, so that a handler that always causes one is given up in the end. */
const FREE_CONFLICTS = 50;
/** An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause. */
const FREE_LOSSES = 2;

/** What the runner does next with a message. `wait` is followed by an attempt. */
export interface Step {
  readonly action: 'acknowledge' | 'wait' | 'store';
  /** The result that has led to this step. */
  readonly cause?: Result;
  /** The reason that is stored with the message. */
  readonly reason?: RejectedError['reason'] | 'failed' | 'crashed' | 'redelivered';
  /** The time before the action, without jitter. */
  readonly pauseMs?: number;
  /** Why the loop is not ready meanwhile. */
  readonly problem?: 'database' | 'full';
  /** What the application is told now. */
  readonly outcome?: AnyOutcome;
}

/** What the policy remembers about a message. */
export class History {
  /** No other handler may run beside it. */
  alone = false;
  /** How many outages the loop had seen when an attempt last lost its connection. */
  lostAfter?: number;
  /**
   * The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
   * earlier failures are unknown.
   */
  losses = 0;
  conflicts = 0;
  holds = 0;
  outages = 0;
  /** The failures in this process. Those of a deferred message are counted in the database. */
  failures = 0;
  /** It has no aggregate and there is one worker, so only keeping it stops others from overtaking it. */
  inPlace = false;

  /** @param isRetry Whether the message comes from the deferred messages, and not from the broker. */
  constructor(readonly isRetry: boolean) {}
}

/** A message that fails is stored, and inbox_deferred.sql decides when it is retried or stops. */
export class Policy {
  /** The outages that any message has met. They explain the connections that were lost before. */
  private outages = 0;

  /** @param attempts How often a message is tried in place. */
  constructor(private readonly attempts: number) {}

  /** Returns the step that follows the result of `last`, and updates the history. */
  next(last: Step, history: History, result: Result): Step {
    // The database works, so the next outage starts with a short pause.
    if (['early', 'conflict', 'full', 'hold'].includes(result.kind)) history.outages = 0;
    switch (result.kind) {
      case 'process':
      case 'duplicate':
      case 'stale':
        // The end of every retry is stored, because it would otherwise count as a crash.
        return { action: history.isRetry ? 'store' : 'acknowledge', outcome: result.kind };
      case 'suspect':
        history.alone = true;
        return { action: 'wait' };
      case 'conflict':
        if (history.conflicts >= FREE_CONFLICTS) return this.afterFailure(history, result);
        history.conflicts++;
        history.alone ||= history.conflicts >= CONFLICTS_BEFORE_ALONE;
        return { action: 'wait', pauseMs: doublingMs(history.conflicts, 5000) / 10 };
      case 'lost':
        history.losses++;
        if (history.lostAfter === this.outages || history.losses > FREE_LOSSES) {
          return this.afterFailure(history, result);
        }
        // This is probably an outage. The handler is blamed if it recurs while the database works.
        history.lostAfter = this.outages;
        return { action: 'wait', pauseMs: 100 };
      case 'timed_out':
      case 'failed':
        return this.afterFailure(history, result);
      case 'poison':
        history.failures++;
        return { action: 'store', cause: result, reason: 'poison' };
      case 'locked':
      case 'crowded':
        return repeat(last, 1000, last.problem === 'full' ? 'full' : undefined);
      case 'outage': {
        this.outages++;
        // The outage explains a lost connection or a timeout, so that failure is forgotten.
        const isExcused =
          (last.cause?.kind === 'lost' || last.cause?.kind === 'timed_out') && history.losses <= FREE_LOSSES;
        const step: Step = isExcused ? { action: 'wait' } : last;
        return repeat(step, doublingMs(++history.outages, 5000), 'database');
      }
      default:
        return this.setAside(last, history, result);
    }
  }

  private afterFailure(history: History, cause: Result): Step {
    history.failures++;
    if (history.inPlace && history.failures < this.attempts) {
      return { action: 'wait', cause, pauseMs: doublingMs(history.failures, 30_000), outcome: 'retry' };
    }
    return { action: 'store', cause, reason: 'failed' };
  }

  /** Decides about a message that cannot be handled now. */
  private setAside(last: Step, history: History, result: Result): Step {
    const { cause, reason } = last;
    switch (result.kind) {
      case 'behind':
        return { action: 'store' };
      case 'worn':
        return { action: 'store', reason: 'redelivered' };
      case 'early':
      case 'mismatch':
      case 'crashed':
        return { action: 'store', cause: result, reason: result.kind };
      case 'contended':
        // It may be waiting for a slow retry of another message, and nothing would wait behind it once it is stored.
        if (history.inPlace && ++history.holds < this.attempts) return { action: 'wait' };
        // Unlike `failed`, this reason needs no lock that the other transaction may have.
        return { action: 'store', cause: result, reason: 'early' };
      case 'invalid':
        return { action: 'store', cause: result, reason: 'poison' };
      case 'interrupted':
        return { action: 'store', cause, reason };
      case 'hold':
        return { action: 'wait', pauseMs: doublingMs(++history.holds, 1000) };
      case 'full':
        return repeat(last, 1000, 'full');
      case 'handled':
      case 'retrying':
      case 'blocked': {
        // A retry without a reason has had its outcome, or was interrupted.
        if (history.isRetry && !reason) return { action: 'acknowledge' };
        if (result.kind === 'handled') return { action: 'acknowledge', outcome: 'duplicate' };
        const isRetried = result.kind === 'retrying' && (reason === 'failed' || reason === 'early');
        return { action: 'acknowledge', cause, outcome: isRetried ? 'retry' : 'deferred' };
      }
      case 'stopped':
        return { action: 'acknowledge', cause, outcome: 'stopped' };
      default:
        throw new Error(`the policy has no rule for the result ${result.kind}`);
    }
  }
}

function repeat({ action, cause, reason }: Step, pauseMs: number, problem?: Step['problem']): Step {
  return { action, cause, reason, pauseMs, problem };
}
