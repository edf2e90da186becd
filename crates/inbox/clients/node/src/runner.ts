/** What the loop and the `Processor` share: taking a delivery to the point where it is acknowledged or rejected. */

import { Attempts, type Handler } from './attempts';
import { Calls } from './calls';
import type { Database } from './database';
import { Deferrals } from './deferrals';
import { Gate } from './gate';
import type { Inbox } from './inbox';
import type { Settings } from './options';
import { Reporter } from './report';
import { Retries } from './retries';
import type { Job } from './scheduler';

export class Runner<T> {
  readonly reporter: Reporter;
  readonly attempts: Attempts<T>;
  /** Exists with `retryForMs`. */
  readonly retries?: Retries<T>;
  private readonly deferrals?: Deferrals<T>;
  private readonly gate = new Gate();

  constructor(inbox: Inbox, database: Database<T>, options: Settings, workers = 1) {
    const { retryForMs, statementTimeoutMs = 30_000, queue = inbox.source ?? '' } = options;
    if (!(statementTimeoutMs >= 0 && statementTimeoutMs < 2.1e9)) {
      throw new TypeError('statementTimeoutMs must be between 0 and 24 days');
    }
    this.reporter = new Reporter(inbox.consumer, options);
    const calls = new Calls(database, statementTimeoutMs, this.reporter);
    this.attempts = new Attempts(inbox, calls, this.reporter, options, workers > 1 || retryForMs != null);
    if (retryForMs == null) return;
    this.deferrals = new Deferrals(inbox, queue, retryForMs, calls, this.reporter);
    this.retries = new Retries(this.deferrals, this.attempts, calls, this.gate, this.reporter);
  }

  /**
   * Takes the next step for a batch, and returns whether its first job must now be parked or dead-lettered.
   *
   * Only the first job is stored. A later one that has failed waits for the earlier ones, which were rolled back.
   */
  advance(jobs: Job[], handler: Handler<T>): Promise<boolean> {
    const job = jobs[0] as Job;
    return this.gate.run(job.alone, async () => {
      if (!job.rejection && !job.deferral) await this.attempts.run(jobs, handler);
      if (job.deferral) await this.deferrals?.store(job);
      return job.rejection !== undefined && this.attempts.prepareRejection(job);
    });
  }

  /** Gives up unfinished jobs, so that a shutdown is not counted as a crash. */
  async abandon(jobs: Iterable<Job>): Promise<void> {
    for (const job of jobs) this.deferrals?.abandon(job);
    await this.attempts.abandon(jobs);
  }
}
