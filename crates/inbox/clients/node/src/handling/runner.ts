/** Performs the steps that the policy chooses. The consumer loop and the `Processor` share it. */

import { isConflict } from '../database/errors';
import type { Source } from '../database/source';
import { Calls } from '../deadlines/calls';
import { limitsOf } from '../deadlines/setup';
import { CrowdedError } from '../deadlines/watch';
import { describe, sqlstate } from '../model/errors';
import type { Inbox } from '../model/message';
import type { AttemptOptions } from '../model/options';
import { Attempt, type Handler } from './attempt';
import { jittered } from './backoff';
import { aggregateOf } from './claims';
import { Deferrals } from './deferrals';
import { Gate } from './gate';
import type { Job } from './job';
import { Policy } from './policy';
import { describeOutage, Reporter } from './reporter';
import type { Result } from './result';

const LOCK_TIMEOUT = '55P03';

const THREE_DAYS_MS = 3 * 86_400_000;

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Runner<T> {
  readonly gate = new Gate();
  readonly reporter: Reporter;
  readonly calls: Calls<T>;
  readonly attempt: Attempt<T>;
  readonly deferrals: Deferrals<T>;
  private readonly policy: Policy;
  private readonly isSerial: boolean;
  private checkedStranded = false;

  constructor(inbox: Inbox, source: Source<T>, options: AttemptOptions, workers = 1) {
    const { attempts = 8, queue = inbox.source ?? '', retryForMs, signal } = options;
    if (!(attempts >= 1)) throw new TypeError('attempts must be at least 1');
    this.reporter = new Reporter(inbox.consumer, options);
    this.isSerial = workers < 2;
    this.calls = new Calls(source, limitsOf(options), { reporter: this.reporter, workers, signal });
    this.deferrals = new Deferrals(inbox, this.calls, queue, retryForMs ?? THREE_DAYS_MS, this.isSerial);
    this.policy = new Policy(attempts);
    this.attempt = new Attempt(inbox, this.calls, this.deferrals, this.reporter, options, this.isSerial);
  }

  /** Warns once about deferred messages that this consumer would never retry. It never rejects. */
  async warnOfStranded(): Promise<void> {
    if (this.checkedStranded) return;
    this.checkedStranded = true;
    try {
      const warning = await this.deferrals.stranded();
      if (warning) this.reporter.warn(warning);
    } catch (error) {
      // The next call tries again, unless the function is missing or forbidden.
      this.checkedStranded = sqlstate(error).startsWith('42');
      if (this.checkedStranded) {
        this.reporter.warn(`cannot look for stranded messages: ${describeOutage(error)}`);
      }
    }
  }

  /** Waits until other handlers allow it, and then calls `advance`. */
  advanceInTurn(jobs: Job[], handler: Handler<T>): Promise<void> {
    return this.gate.run((jobs[0] as Job).alone, () => this.advance(jobs, handler));
  }

  /**
   * Performs the first job's steps until it is done or has to pause. The others share its attempt.
   *
   * A later job is stored only in its own turn. It would otherwise overtake the earlier messages of its
   * aggregate, which were rolled back with it.
   */
  async advance(jobs: Job[], handler: Handler<T>): Promise<void> {
    const job = jobs[0] as Job;
    job.tried = true;
    if (job.step.action === 'wait') {
      for (const [reached, result] of await this.attempt.run(jobs, handler)) this.decide(reached, result);
    }
    if (job.step.action === 'store') this.decide(job, await this.deferrals.save(job).catch(unsaved));
  }

  /** Asks the policy for the job's next step, and reports the result. */
  decide(job: Job, result: Result): void {
    job.history.inPlace = this.isSerial && !job.taken && aggregateOf(job.message) === null;
    job.result = result;
    job.step = this.policy.next(job.step, job.history, result);
    job.due = performance.now() + jittered(job.step.pauseMs ?? 0);
    this.reporter.report(job);
  }

  /** Gives up unfinished jobs, so that a shutdown is not counted as a crash. */
  async abandon(jobs: Iterable<Job>): Promise<void> {
    try {
      for (const job of jobs) {
        await this.deferrals.cancelNote(job);
        if (job.taken && !job.done) {
          this.decide(job, { kind: 'interrupted' });
          this.decide(job, await this.deferrals.save(job));
        }
      }
    } catch (error) {
      this.reporter.warn(`the shutdown may count as an attempt: ${describe(error)}`);
    }
  }
}

function unsaved(error: unknown): Result {
  if (error instanceof CrowdedError) return { kind: 'crowded', text: error.message, error };
  const isLocked = sqlstate(error) === LOCK_TIMEOUT || isConflict(error);
  return { kind: isLocked ? 'locked' : 'outage', text: describeOutage(error), error };
}
