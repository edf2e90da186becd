/** Performs the steps that the policy chooses. The consumer loop and the `Processor` share it. */

import { isConflict } from '../database/errors';
import type { Source } from '../database/source';
import { describe, sqlstate } from '../model/errors';
import type { Inbox } from '../model/message';
import type { Settings } from '../model/options';
import { untraced } from '../telemetry/tracing';
import { Calls } from '../watchdog/calls';
import { CrowdedError } from '../watchdog/watch';
import { Attempt, type Handler } from './attempt';
import { jittered } from './backoff';
import { Deferrals } from './deferrals';
import { Gate } from './gate';
import type { Job } from './job';
import { Deferring, Parking, type Policy } from './policy';
import { describeOutage, Reporter } from './reporter';
import type { Result } from './result';
import { Failures, type Store } from './store';

const LOCK_TIMEOUT = '55P03';

/** Publishes a message to the parking queue. */
type Park<J> = (job: J) => Promise<void>;

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Runner<T> {
  readonly gate = new Gate();
  readonly reporter: Reporter;
  readonly calls: Calls<T>;
  readonly attempt: Attempt<T>;
  /** Exists with `retryForMs`. */
  readonly deferrals?: Deferrals<T>;
  private readonly policy: Policy;
  private readonly store: Store<T>;
  private checkedStranded = false;

  constructor(inbox: Inbox, source: Source<T>, options: Settings, workers = 1) {
    const { attempts = 8, earlyWaitMs = 5000, statementTimeoutMs = 30_000 } = options;
    const { retryForMs, queue = inbox.source ?? '' } = options;
    if (!(statementTimeoutMs >= 0 && statementTimeoutMs < 2.1e9)) {
      throw new TypeError('statementTimeoutMs must be between 0 and 24 days');
    }
    if (!(attempts >= 1 && earlyWaitMs >= 0)) {
      throw new TypeError('attempts must be at least 1, and times between 0 and 24 days');
    }
    this.reporter = new Reporter(inbox.consumer, options);
    this.calls = new Calls(source, statementTimeoutMs, this.reporter, options.signal);
    if (retryForMs == null) {
      const limit = Math.min(Math.ceil(attempts), 2 ** 31 - 1);
      this.policy = new Parking(limit, earlyWaitMs);
      this.store = new Failures(inbox, this.calls, limit);
    } else {
      this.deferrals = new Deferrals(inbox, this.calls, queue, retryForMs);
      this.policy = new Deferring();
      this.store = this.deferrals;
    }
    const concurrent = workers > 1 || this.deferrals !== undefined;
    this.attempt = new Attempt(inbox, this.calls, this.store, this.reporter, options, concurrent);
  }

  /** Warns once about deferred messages that this consumer would overtake or never retry. It never rejects. */
  async warnOfStranded(): Promise<void> {
    if (this.checkedStranded) return;
    this.checkedStranded = true;
    try {
      const warning = await this.store.stranded();
      if (warning) this.reporter.warn(warning);
    } catch (error) {
      // The next call tries again, unless the function is missing or forbidden.
      this.checkedStranded = sqlstate(error).startsWith('42');
      // Without `retryForMs`, the database need not have inbox_deferred.sql.
      if (this.checkedStranded && this.deferrals) {
        this.reporter.warn(`cannot look for stranded messages: ${describeOutage(error)}`);
      }
    }
  }

  /** Lets an idle loop notice an outage before it is given messages. It never rejects. */
  async probe(): Promise<void> {
    try {
      await untraced(() => this.store.probe());
      this.reporter.health?.clear('database');
    } catch (error) {
      if (error instanceof CrowdedError) return;
      this.reporter.warn(`cannot use the database: ${describeOutage(error)}`);
      this.reporter.health?.set('database', describeOutage(error));
    }
  }

  /** Waits until other handlers allow it, and then calls `advance`. */
  advanceInTurn<J extends Job>(jobs: J[], handler: Handler<T>, park?: Park<J>): Promise<void> {
    return this.gate.run((jobs[0] as J).alone, () => this.advance(jobs, handler, park));
  }

  /**
   * Performs the first job's steps until it is done or has to pause. The others share its attempt.
   *
   * A later job is stored or parked only in its own turn. It would otherwise overtake the earlier messages of its
   * aggregate, which were rolled back with it.
   */
  async advance<J extends Job>(jobs: J[], handler: Handler<T>, park?: Park<J>): Promise<void> {
    const job = jobs[0] as J;
    job.tried = true;
    if (job.step.action === 'wait') {
      for (const [reached, result] of await this.attempt.run(jobs, handler)) this.decide(reached, result);
    }
    if (job.step.action === 'store') this.decide(job, await this.store.save(job).catch(unsaved));
    if (job.step.action === 'park') this.decide(job, await this.park(job, park).catch(unsaved));
  }

  /** Asks the policy for the job's next step, and reports the result. */
  decide(job: Job, result: Result, now = performance.now()): void {
    job.result = result;
    job.step = this.policy.next(job.step, job.history, result, now);
    job.due = now + jittered(job.step.pauseMs ?? 0);
    this.reporter.report(job);
  }

  /** Gives up unfinished jobs, so that a shutdown is not counted as a crash. */
  async abandon(jobs: Iterable<Job>): Promise<void> {
    try {
      for (const job of jobs) {
        await this.store.cancelNote(job);
        if (job.taken && !job.done) {
          this.decide(job, { kind: 'interrupted' });
          this.decide(job, await this.store.save(job));
        }
      }
    } catch (error) {
      this.reporter.warn(`the shutdown may count as an attempt: ${describe(error)}`);
    }
  }

  /** Rejects only with an error of the database. */
  private async park<J extends Job>(job: J, park?: Park<J>): Promise<Result> {
    // Any other message has set the baseline with its failure, or does not need one.
    if (job.step.cause?.kind === 'invalid') await this.store.setBaseline(job);
    if (!park) return { kind: 'rejected' };
    try {
      await park(job);
      return { kind: 'parked' };
    } catch (error) {
      return { kind: 'unparkable', text: describe(error), error };
    }
  }
}

function unsaved(error: unknown): Result {
  if (error instanceof CrowdedError) return { kind: 'crowded', text: error.message, error };
  const isLocked = sqlstate(error) === LOCK_TIMEOUT || isConflict(error);
  return { kind: isLocked ? 'locked' : 'outage', text: describeOutage(error), error };
}
