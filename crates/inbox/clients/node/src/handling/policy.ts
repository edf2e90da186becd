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
  readonly action: 'acknowledge' | 'wait' | 'store' | 'park';
  /** The result that has led to storing or parking. */
  readonly cause?: Result;
  /** The reason that is stored or parked with the message. */
  readonly reason?: RejectedError['reason'] | 'failed' | 'crashed';
  /** The time before the action, without jitter. */
  readonly pauseMs?: number;
  /** Why the loop is not ready meanwhile. */
  readonly problem?: 'database' | 'parking' | 'full';
  /** What the application is told now. */
  readonly outcome?: AnyOutcome;
}

/** What the policy remembers about a message. Failures are counted in the database instead. */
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
  earlySince?: number;

  /** @param isRetry Whether the message comes from the deferred messages, and not from the broker. */
  constructor(readonly isRetry: boolean) {}
}

/** The rules that apply with and without `retryForMs`. */
export abstract class Policy {
  /** The outages that any message has met. They explain the connections that were lost before. */
  private outages = 0;

  /** Returns the step that follows the result of `last`, and updates the history. */
  next(last: Step, history: History, result: Result, now: number): Step {
    // The database works, so the next outage starts with a short pause.
    if (['counted', 'early', 'conflict', 'full', 'hold'].includes(result.kind)) history.outages = 0;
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
        if (history.conflicts >= FREE_CONFLICTS) return { action: 'store', cause: result, reason: 'failed' };
        history.conflicts++;
        history.alone ||= history.conflicts >= CONFLICTS_BEFORE_ALONE;
        return { action: 'wait', pauseMs: doublingMs(history.conflicts, 5000) / 10 };
      case 'lost':
        history.losses++;
        if (history.lostAfter === this.outages || history.losses > FREE_LOSSES) {
          return { action: 'store', cause: result, reason: 'failed' };
        }
        // This is probably an outage. The handler is blamed if it recurs while the database works.
        history.lostAfter = this.outages;
        return { action: 'wait', pauseMs: 100 };
      case 'failed':
      case 'poison':
        return { action: 'store', cause: result, reason: result.kind };
      case 'locked':
      case 'crowded':
        return repeat(last, 1000, last.problem === 'full' ? 'full' : undefined);
      case 'outage': {
        this.outages++;
        const mayBeCause = last.cause?.kind === 'lost' && history.losses > FREE_LOSSES;
        const step: Step = this.outageExcuses(last) && !mayBeCause ? { action: 'wait' } : last;
        return repeat(step, doublingMs(++history.outages, 5000), 'database');
      }
      default:
        return this.setAside(last, history, result, now);
    }
  }

  /** Whether the failure is forgotten if an outage keeps this step from storing it. */
  protected abstract outageExcuses(step: Step): boolean;

  /** Decides about a message that cannot be handled now. */
  protected abstract setAside(last: Step, history: History, result: Result, now: number): Step;
}

/** Without `retryForMs`, a message is retried in memory, and then moved to the parking queue. */
export class Parking extends Policy {
  constructor(
    private readonly attempts: number,
    private readonly earlyWaitMs: number,
  ) {
    super();
  }

  protected outageExcuses(step: Step): boolean {
    return step.reason === 'failed';
  }

  protected setAside(last: Step, history: History, result: Result, now: number): Step {
    switch (result.kind) {
      case 'counted':
      case 'handled': {
        const { attempts = 0, firstFailedAt } = result;
        const cause = last.cause && { ...last.cause, attempts, firstFailedAt };
        if (last.reason === 'poison') return { action: 'park', cause, reason: 'poison' };
        if (result.kind === 'handled') return { action: 'acknowledge', outcome: 'duplicate' };
        if (attempts >= this.attempts) return { action: 'park', cause, reason: 'exhausted' };
        return { action: 'wait', cause, pauseMs: doublingMs(attempts, 30_000), outcome: 'retry' };
      }
      case 'early':
        history.earlySince ??= now;
        if (now - history.earlySince < this.earlyWaitMs) return { action: 'wait', pauseMs: 100 };
        return { action: 'park', cause: result, reason: 'early' };
      case 'contended':
        return { action: 'wait', pauseMs: 5000 };
      case 'mismatch':
        return { action: 'park', cause: result, reason: 'mismatch' };
      case 'invalid':
        return { action: 'park', cause: result, reason: 'poison' };
      case 'crashed':
        return { action: 'park', cause: result, reason: 'exhausted' };
      case 'unparkable':
        return repeat(last, doublingMs(++history.outages, 5000), 'parking');
      case 'parked':
      case 'rejected':
        return { action: 'acknowledge', cause: last.cause, outcome: last.reason as RejectedError['reason'] };
      default:
        throw new Error(`the result ${result.kind} needs retryForMs`);
    }
  }
}

/**
 * With `retryForMs`, a message is stored, and inbox_deferred.sql decides when it is retried or stops.
 *
 * @internal The published declarations omit this class, because a public type of options has the same name.
 */
export class Deferring extends Policy {
  protected outageExcuses(step: Step): boolean {
    return step.cause?.kind === 'lost';
  }

  protected setAside(last: Step, history: History, result: Result): Step {
    const { cause, reason } = last;
    switch (result.kind) {
      case 'behind':
        return { action: 'store' };
      case 'early':
      case 'mismatch':
      case 'crashed':
        return { action: 'store', cause: result, reason: result.kind };
      case 'contended':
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
        throw new Error(`the result ${result.kind} cannot occur with retryForMs`);
    }
  }
}

function repeat({ action, cause, reason }: Step, pauseMs: number, problem?: Step['problem']): Step {
  return { action, cause, reason, pauseMs, problem };
}
