/** Runs the deferred messages that are due. */

import { setMaxListeners } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { CrowdedError } from '../deadlines/watch';
import { untraced } from '../telemetry/tracing';
import type { Handler } from './attempt';
import { backoffMs } from './backoff';
import type { Job } from './job';
import { describeOutage } from './reporter';
import type { Runner } from './runner';

const POLL_MS = 1000;

export class Retries<T> {
  /** How many calls of `inbox_take` in a row have failed. */
  private failures = 0;

  constructor(private readonly runner: Runner<T>) {}

  /** Runs the retries that are due, one after another, and returns their number. `onTaken` precedes each. */
  async runDue(handler: Handler<T>, signal?: AbortSignal, onTaken?: () => void): Promise<number> {
    let [count, alone] = [0, false];
    while (!signal?.aborted) {
      // The attempt counts from the take, so no wait for the gate may come between the two.
      const result: Job | string = await this.runner.gate.run(alone, async () => {
        const job = signal?.aborted ? 'idle' : await this.take(alone);
        if (typeof job === 'string') return job;
        onTaken?.();
        await this.runner.advance([job], handler);
        return job;
      });
      if (result === 'idle') break;
      if (typeof result !== 'string') {
        await this.finish(result, handler, signal);
        count++;
      }
      alone = result === 'alone';
    }
    return count;
  }

  /**
   * Runs retries on several workers until `signal` is aborted. While nothing is due, one of them polls. A worker
   * that finds a message wakes the next one. The pause between two polls does not keep the process alive.
   */
  async run(handler: Handler<T>, workers: number, signal: AbortSignal, onIdle?: () => void): Promise<void> {
    this.runner.calls.watchdog.asksAboutHandlers = true;
    const idle: (() => void)[] = [];
    const wakeOne = () => idle.pop()?.();
    let timer: NodeJS.Timeout | undefined;
    setMaxListeners(0, signal);
    signal.addEventListener('abort', () => {
      clearTimeout(timer);
      while (idle.length > 0) wakeOne();
    });
    const work = async (_: unknown, worker: number) => {
      for (let waits = worker > 0; !signal.aborted; waits = true) {
        if (waits) await new Promise<void>((resolve) => idle.push(resolve));
        await this.runDue(handler, signal, wakeOne).catch((error) =>
          this.runner.reporter.warn(`a retry ended unexpectedly: ${describeOutage(error)}`),
        );
        if (idle.length + 1 >= workers) onIdle?.();
        clearTimeout(timer);
        if (!signal.aborted)
          timer = setTimeout(wakeOne, Math.max(POLL_MS, backoffMs(this.failures, 5000))).unref();
      }
    };
    await Promise.all(Array.from({ length: workers }, work));
  }

  private async take(alone: boolean): Promise<Job | string> {
    try {
      const result = await untraced(() => this.runner.deferrals.take(alone));
      this.failures = 0;
      this.runner.reporter.health?.clear('polling');
      return result;
    } catch (error) {
      if (error instanceof CrowdedError) {
        this.runner.reporter.health?.clear('polling');
        return 'idle';
      }
      this.failures++;
      this.runner.reporter.warn(`cannot look for deferred messages, retrying: ${describeOutage(error)}`);
      this.runner.reporter.health?.set('polling', describeOutage(error));
      return 'idle';
    }
  }

  /** Keeps trying through conflicts and outages, because an attempt that is not settled counts as a crash. */
  private async finish(job: Job, handler: Handler<T>, signal?: AbortSignal): Promise<void> {
    while (!job.done && !signal?.aborted) {
      await sleep(Math.max(0, job.due - performance.now()), undefined, { signal }).catch(() => {});
      if (!signal?.aborted) await this.runner.advanceInTurn([job], handler);
    }
    await this.runner.abandon([job]);
  }
}
