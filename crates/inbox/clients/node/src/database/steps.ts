/**
 * Decides whether a handler's nested transactions of Drizzle, or steps, allow its work to be committed.
 *
 * A step is a savepoint on the handler's connection. Its rollback therefore undoes every statement since it began,
 * whoever has sent that, and a commit keeps whatever an unfinished step has sent. A step that is still open when its
 * handler returns is late. The attempt fails unless each late step succeeds within a short time, and none has lost a
 * statement to the rollback of another.
 */

import { setImmediate, setTimeout as sleep } from 'node:timers/promises';

/** The longest wait for late steps. The handler may have given up one that never ends. */
const LIMIT_MS = 1000;
const PAUSE_MS = 1;

export interface Step {
  readonly parent?: Step;
  /** The promise that the handler got. */
  result?: Promise<unknown>;
  /** A statement from outside has followed its savepoint, so its rollback would undo that too. */
  isOverlapped?: boolean;
  /** The rollback of another step may have undone a part of it. */
  isDamaged?: boolean;
}

/** The steps of one handler. */
export class Steps {
  private readonly open = new Set<Step>();
  private areLate = false;
  private failure?: Error;

  get areOpen(): boolean {
    return this.open.size > 0;
  }

  /** Starts a step, which is open until its promise has settled. A rejection means that it was rolled back. */
  track(parent: Step | undefined, start: (step: Step) => Promise<unknown>): Promise<unknown> {
    const step: Step = { parent };
    step.result = start(step).then(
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

  /** @param sender The step whose client was used. With pg, the steps share the handler's client. */
  noteStatement(sender: Step | undefined): void {
    for (const step of this.open) step.isOverlapped ||= !isWithin(sender, step);
  }

  /** A refused statement may belong to an open step, which might ignore the error. */
  noteRefusal(): void {
    if (this.areOpen) this.fail('did not finish');
  }

  noteSuccess(step: Step): void {
    this.open.delete(step);
  }

  /**
   * Waits for the steps that the handler has left open.
   *
   * @param roundTrip Sends a statement behind those that are running.
   */
  async waitForLate(roundTrip: () => Promise<unknown>): Promise<void> {
    this.areLate = true;
    if ([...this.open].some((step) => step.isDamaged)) this.fail('overlapped one that was rolled back');
    const isUndecided = () => this.areOpen && !this.failure;
    const end = performance.now() + LIMIT_MS;
    while (isUndecided() && performance.now() < end) await sleep(PAUSE_MS);
    // The limit does not cut off a slow statement, or the one that follows it.
    for (let round = 0; round < 2 && isUndecided(); round++) {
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

  private noteRollback(step: Step, cause: unknown): void {
    if (!this.open.delete(step)) return;
    const undoesOthers = step.isOverlapped || [...this.open].some((other) => isWithin(other, step));
    if (undoesOthers) for (const other of this.open) other.isDamaged = true;
    // A late step may recover from the failure of a step inside it.
    const isContained = !undoesOthers && step.parent !== undefined && this.open.has(step.parent);
    if (!this.areLate || isContained) return;
    this.fail('was rolled back', { cause });
    step.result?.catch(() => {}); // The attempt reports this error.
  }

  private fail(what: string, options?: ErrorOptions): void {
    const text = `a nested transaction outlived its handler and ${what}: await it before the handler returns`;
    this.failure ??= new Error(text, options);
  }
}

function isWithin(step: Step | undefined, outer: Step): boolean {
  return step !== undefined && (step === outer || isWithin(step.parent, outer));
}
