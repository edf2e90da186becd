/**
 * Decides whether a handler's nested transactions of Drizzle, or steps, allow its work to be committed.
 *
 * A step is a savepoint on the handler's connection. Its rollback therefore undoes every statement since it began,
 * whoever has sent that, and a commit keeps whatever an unfinished step has sent. The attempt fails unless:
 *
 * - nothing else has sent a statement while a step was open that then rolled back, because even a query can write, and
 * - each late step, which is one that is still running when its handler returns, succeeds within a short time.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { setImmediate, setTimeout as sleep } from 'node:timers/promises';
import { sqlstate } from '../model/errors';

/** The longest wait for late steps. The handler may have given up one that never ends. */
const LIMIT_MS = 1000;
const PAUSE_MS = 1;

export interface Step {
  readonly group: Steps;
  readonly parent?: Step;
  /** The promise that the handler got. */
  result?: Promise<unknown>;
  /** A statement from outside has followed its savepoint, so its rollback would undo that too. */
  isOverlapped?: boolean;
  isRolledBack?: boolean;
}

/** The step whose code is running. A step may use its handler's client, so the client does not show that. */
const running = new AsyncLocalStorage<Step | undefined>();

/** The steps of one handler. */
export class Steps {
  private readonly open = new Set<Step>();
  private areLate = false;
  private failure?: Error;

  get areOpen(): boolean {
    return this.open.size > 0;
  }

  /** Whether the handler has returned, and the result of its attempt still depends on a late step. */
  get areAwaited(): boolean {
    return this.areLate && this.areOpen && !this.failure;
  }

  isOpen(step: Step): boolean {
    return this.open.has(step);
  }

  /** Starts a step inside the running one. It is open until its promise has settled. */
  track(start: (step: Step) => Promise<unknown>): Promise<unknown> {
    const outer = running.getStore(); // It can belong to another handler, whose step has started this one.
    const step: Step = { group: this, parent: outer?.group === this ? outer : undefined };
    step.result = running.run(step, start, step).then(
      (value) => {
        this.noteSuccess(step);
        return value;
      },
      (error) => {
        this.noteRollback(step, error);
        throw error;
      },
    );
    this.open.add(step);
    return step.result;
  }

  noteStatement(text: string): void {
    if (!this.areOpen) return;
    // With pg, statements that were started before a step can still precede its savepoint.
    const sender = running.getStore();
    if (sender && /^savepoint sp\d+$/.test(text)) sender.isOverlapped = false;
    for (const step of this.open) step.isOverlapped ||= !isWithin(sender, step);
  }

  /** A refused statement may belong to an open step, which might ignore the error. */
  noteRefusal(): void {
    if (this.areOpen) this.fail('did not finish');
  }

  noteSuccess(step: Step): void {
    this.open.delete(step);
    if (this.areLate && isInsideRollback(step)) this.fail('was rolled back');
  }

  /**
   * Waits for the steps that the handler has left open.
   *
   * @param roundTrip Sends a statement behind those that are running.
   */
  async waitForLate(roundTrip: () => Promise<unknown>): Promise<void> {
    this.areLate = true;
    const end = performance.now() + LIMIT_MS;
    while (this.areAwaited && performance.now() < end) await sleep(PAUSE_MS);
    // The limit does not cut off a slow statement, or the one that follows it.
    for (let round = 0; round < 2 && this.areAwaited; round++) {
      await roundTrip().catch(() => {}); // An error also ends the library's next statement.
      await setImmediate();
    }
  }

  /** Throws unless the handler's work may be committed. */
  requireFinished(): void {
    if (this.areOpen) this.fail('did not finish');
    if (this.failure) throw this.failure;
  }

  /** Keeps the open steps of a failed attempt from ending the process when they are refused. */
  abandon(): void {
    for (const step of this.open) step.result?.catch(() => {});
  }

  private noteRollback(step: Step, error: unknown): void {
    if (!this.open.delete(step) && this.areLate) return; // Only its RELEASE was refused.
    step.isRolledBack = true;
    // 3B001 means that another step has removed its savepoint. As a cause, it would be taken for a sign
    // that the handler has ended the transaction, which is not retried.
    const cause = sqlstate(error) === '3B001' ? undefined : error;
    // A late step may recover from the failure of a step inside it.
    if (this.areLate && !(step.parent && this.open.has(step.parent))) {
      this.fail('was rolled back', { cause });
      step.result?.catch(() => {}); // The attempt reports this error.
    } else if (step.isOverlapped) {
      const text =
        'a nested transaction overlapped other work and was rolled back: await it before the handler continues';
      this.failure ??= new Error(text, { cause });
    }
  }

  private fail(what: string, options?: ErrorOptions): void {
    const text = `a nested transaction outlived its handler and ${what}: await it before the handler returns`;
    this.failure ??= new Error(text, options);
  }
}

/**
 * Calls `send` as a part of the step whose client is being used. The asynchronous context does not always show that
 * step, for example in the callback of a shared queue. A prepared statement keeps the client of a step that has ended.
 */
export function inStep<T>(owner: Step | undefined, send: () => T): T {
  const isHidden = owner?.group.isOpen(owner) && !isWithin(running.getStore(), owner);
  return isHidden ? running.run(owner, send) : send();
}

function isInsideRollback({ parent }: Step): boolean {
  return parent !== undefined && (parent.isRolledBack || isInsideRollback(parent));
}

function isWithin(step: Step | undefined, outer: Step): boolean {
  return step !== undefined && (step === outer || isWithin(step.parent, outer));
}
