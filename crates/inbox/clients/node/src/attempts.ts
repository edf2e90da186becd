/** Runs handlers in inbox transactions, and decides what becomes of each message. */

import { randomInt, randomUUID } from 'node:crypto';
import {
  type Database,
  fetch,
  isConflict,
  Pipelined,
  type Queryable,
  type Statement,
  sqlstate,
} from './database';
import { describe, EarlyError, PoisonError, RejectedError } from './errors';
import {
  ANY_ISOLATION,
  claimStatement,
  claimValues,
  type Inbox,
  type Message,
  type Outcome,
  type Properties,
  shouldProcess,
} from './inbox';
import { lend } from './lending';
import { backoffMs, type RetryOptions, warn } from './retry';
import type { Job } from './scheduler';
import { inSpan } from './tracing';
import { type Failure, GUARD, handleAll, Progress, ROLLBACK } from './transaction';

export type AnyHandler<T> = (message: Required<Message> & Properties, database: T) => Promise<unknown>;

export interface AttemptOptions extends RetryOptions {
  /** How often the handler may fail. Outages do not count. Default: 8. */
  attempts?: number;
  /** How long a message waits for a missing predecessor. Default: 5,000. */
  earlyWaitMs?: number;
  /** The time limit of each SQL statement, or 0 for none. Default: 30,000. */
  statementTimeoutMs?: number;
  /** Receives the outcome and the duration of each attempt, for metrics. */
  onOutcome?(
    message: Message & Properties,
    outcome: Outcome | 'retry' | RejectedError['reason'],
    ms: number,
  ): void;
}

/** postrider.inbox_heartbeat allows 20 seconds. */
const HEARTBEAT_MS = 3000;

const ENDED = 'the handler committed or rolled back, and may have written outside the transaction';

/** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
const CONFLICTS_BEFORE_ALONE = 5;
/** Further conflicts count as failures, so that a handler that always causes one is parked in the end. */
const FREE_CONFLICTS = 50;
/** For how long batches take turns after one of them had a conflict. */
const TURNS_MS = 30_000;
/** The SQLSTATEs that earlier handlers of a batch can cause: two timeouts, and an existing temporary table. */
const INTERFERENCE = ['55P03', '57014', '42P07'];

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Attempts<T> {
  private readonly process = randomInt(2 ** 31);
  private readonly timeoutMs: number;
  /** Whether `postrider.inbox_guard` is missing or cannot be used. */
  private avoidOneCall = false;
  /** Whether the inbox is too old for other isolation levels. */
  private readCommitted = false;
  private turnsUntil = 0;
  private readonly limit: number;
  private readonly earlyWaitMs: number;
  private readonly warned = new Set<string>();
  /** When each running attempt began. */
  private readonly running = new Map<Job, number>();
  private watcher?: NodeJS.Timeout;
  private heartbeat?: Promise<void>;

  /** @param concurrent Whether other handlers may be running in this process. */
  constructor(
    private readonly inbox: Inbox,
    private readonly database: Database<T>,
    private readonly options: AttemptOptions,
    private readonly concurrent: boolean,
  ) {
    const { attempts = 8, earlyWaitMs = 5000, statementTimeoutMs = 30_000 } = options;
    if (!(attempts >= 1 && earlyWaitMs >= 0 && statementTimeoutMs >= 0 && statementTimeoutMs < 2.1e9)) {
      throw new TypeError('attempts must be at least 1, and times between 0 and 24 days');
    }
    [this.limit, this.earlyWaitMs] = [Math.min(Math.ceil(attempts), 2 ** 31 - 1), earlyWaitMs];
    this.timeoutMs = Math.ceil(statementTimeoutMs);
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  async check(): Promise<void> {
    const trial = claimValues(this.inbox, { id: randomUUID(), body: Buffer.alloc(0) });
    await this.transact(trial, new Progress(), false, () => Promise.reject(ROLLBACK));
  }

  /**
   * Makes one attempt. A job is left with an outcome, a rejection or the time of its next try. Jobs of a batch
   * can also be left unchanged.
   */
  async run(jobs: Job[], handler: AnyHandler<T>): Promise<void> {
    const [first, started] = [jobs[0] as Job, performance.now()];
    first.tried = true;
    let values: (string | null)[];
    try {
      values = claimValues(this.inbox, first.message);
    } catch (error) {
      if (!(error instanceof PoisonError)) throw error;
      first.rejection = error;
      return this.report(first, 0);
    }
    this.running.set(first, started);
    this.watcher ??= setInterval(() => this.watch(), HEARTBEAT_MS).unref();
    let failed: Job | undefined;
    try {
      if (!first.message.redelivered || first.noted || (await this.noteStart(first))) {
        failed = await this.handle(jobs, values, handler);
      }
      first.outages = 0;
    } catch (error) {
      this.afterError(jobs, error);
    }
    this.running.delete(first);
    const ms = (performance.now() - started) / jobs.filter((job) => job.tried).length;
    for (const job of jobs) if (job.outcome || job.rejection || job === failed) this.report(job, ms);
  }

  /** Keeps a shutdown from being counted as a crash. */
  async abandon(jobs: Iterable<Job>): Promise<void> {
    try {
      for (const job of jobs) await this.cancelNote(job);
    } catch (error) {
      warn(this.options, `the shutdown may count as an attempt: ${describe(error)}`);
    }
  }

  /** Claims a message in a new transaction and calls `work`. Returns whether it committed. */
  private async transact(
    values: (string | null)[],
    progress: Progress,
    takeTurn: boolean,
    work: (transaction: T, sql: Queryable) => Promise<void>,
  ): Promise<boolean> {
    const { readCommitted } = this;
    try {
      await this.database(async (transaction, sql) => {
        // An ORM needs a round trip for each statement of the setup.
        progress.oneCall = !(sql instanceof Pipelined || this.avoidOneCall || readCommitted || takeTurn);
        const [source, setup] = progress.oneCall
          ? [`postrider.inbox_guard(${this.process}, ${this.timeoutMs})`, []]
          : [ANY_ISOLATION, [...this.setup(readCommitted), ...(takeTurn ? [this.turn()] : []), ...GUARD]];
        const verdict = await fetch(sql, claimStatement(values, source), setup);
        shouldProcess(verdict);
        // A `Database` may repeat the transaction by itself.
        progress.verdicts.splice(0, Infinity, verdict as Outcome);
        progress.failure = undefined;
        await work(transaction, sql);
      });
      return true;
    } catch (error) {
      if (error === ROLLBACK) return false;
      if (progress.verdicts.length > 0 || !this.fallBack(error, progress.oneCall, readCommitted)) throw error;
    }
    return this.transact(values, progress, takeTurn, work);
  }

  /** Returns whether a claim that has failed can succeed with another setup, and selects that. */
  private fallBack(error: unknown, oneCall: boolean, readCommitted: boolean): boolean {
    if (sqlstate(error) === 'PR001' && !readCommitted) {
      this.readCommitted = true;
      this.warnOnce(
        'handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too ' +
          'old: run `postrider init --inbox` and restart the consumer',
      );
      return true;
    }
    // A function cannot override a role's default_transaction_read_only.
    this.avoidOneCall = oneCall && (sqlstate(error) === '25006' || this.isMissing('inbox_guard', error));
    return this.avoidOneCall;
  }

  /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
  private async handle(
    jobs: Job[],
    values: (string | null)[],
    handler: AnyHandler<T>,
  ): Promise<Job | undefined> {
    const [progress, { signal }] = [new Progress(), this.options];
    const takeTurn = jobs.length > 1 && performance.now() < this.turnsUntil;
    let committed = false;
    try {
      committed = await this.transact(values, progress, takeTurn, async (transaction, sql) => {
        // This worker may have been waiting for a connection or a lock.
        if (this.concurrent && signal?.aborted) throw ROLLBACK;
        const handle = ({ message }: Job) =>
          inSpan(this.inbox.consumer, message, () => lend(transaction, (lent) => handler(message, lent)));
        await handleAll(sql, this.inbox, jobs, handle, progress, signal);
      });
    } catch (cause) {
      if (!progress.failure) {
        if (jobs[1]?.tried) return this.split(cause);
        if (cause instanceof RejectedError) await this.cancelNote(jobs[0] as Job);
        if (progress.verdicts[0] !== 'process') throw cause;
        // The commit failed.
        progress.failure = { cause, state: /^($|08|57P)/.test(sqlstate(cause)) ? 'lost' : 'open' };
      }
    }
    if (progress.failure) return this.afterFailure(jobs, progress.verdicts.length - 1, progress.failure);
    for (const [index, verdict] of committed ? progress.verdicts.entries() : []) {
      const job = jobs[index] as Job;
      if (verdict === 'stale') await this.cancelNote(job);
      [job.outcome, job.noted] = [verdict, false];
    }
    return undefined;
  }

  /** Decides whether a handler's failure counts as an attempt. Returns its job if it does. */
  private async afterFailure(
    jobs: Job[],
    index: number,
    { cause, state }: Failure,
  ): Promise<Job | undefined> {
    const job = jobs[index] as Job;
    const text = state === 'ended' ? `${ENDED}: ${describe(cause)}` : describe(cause);
    job.error = cause;
    // A handler can give up because the loop is stopping.
    if (state !== 'ended' && this.options.signal?.aborted) return undefined;
    if (state === 'lost' && !job.lost) {
      // This is probably an outage. The handler is blamed if it recurs while the database works.
      warn(this.options, `${job.message.id}: lost the database connection, retrying: ${text}`);
      [job.lost, job.due] = [true, performance.now() + backoffMs(1, 5000)];
      return undefined;
    }
    if (state !== 'ended' && !(cause instanceof PoisonError)) {
      if (isConflict(cause) && job.conflicts < FREE_CONFLICTS) return this.afterConflict(jobs, job, cause);
      if (index > 0 && INTERFERENCE.includes(sqlstate(cause))) return this.split(cause);
    }
    // Another attempt could repeat what the handler wrote outside the transaction.
    if (state === 'ended') job.rejection = new PoisonError(text, { cause });
    else if (cause instanceof PoisonError) job.rejection = cause;
    const counted = await this.call([
      `select attempts || ' ' || extract(epoch from first_failed_at)::bigint
       from postrider.inbox_record_failure($1::text, $2::text, $3::text, $4::text)`,
      [this.inbox.consumer, job.message.id, text, this.inbox.source ?? ''],
    ]);
    const [attempts = 0, since = 0] = counted.split(' ').map(Number);
    job.noted = false;
    if (!counted) {
      // Another copy was completed in the meantime.
      if (!job.rejection) job.outcome = 'duplicate';
    } else if (job.rejection || attempts >= this.limit) {
      job.rejection ??= new RejectedError(text, { cause });
      Object.assign(job.rejection, { attempts, firstFailedAt: new Date(since * 1000) });
    } else {
      warn(this.options, `${job.message.id}: failure ${attempts}: ${text}`);
      job.due = performance.now() + backoffMs(attempts, 30_000);
    }
    return job;
  }

  private afterConflict(jobs: Job[], job: Job, error: unknown): undefined {
    job.alone ||= job.conflicts + 1 >= CONFLICTS_BEFORE_ALONE;
    job.due = performance.now() + backoffMs(++job.conflicts, 5000) / 10;
    if (jobs.length > 1) this.split(error);
  }

  /** Deals with an error of a batch that costs no attempt. The jobs that it reached are now `tried`. */
  private split(error: unknown): undefined {
    warn(this.options, `a batch failed, so its messages are handled singly: ${describe(error)}`);
    // Concurrent batches that update the same rows would deadlock again and again.
    if (isConflict(error)) this.turnsUntil = performance.now() + TURNS_MS;
  }

  /** Deals with an error that did not come from the handler. */
  private afterError(jobs: Job[], error: unknown): void {
    const [job, now] = [jobs[0] as Job, performance.now()];
    job.error = error;
    if (error instanceof EarlyError) {
      job.earlySince ??= now;
      job.due = now + 100;
      if (now - job.earlySince >= this.earlyWaitMs) job.rejection = error;
    } else if (error instanceof RejectedError) {
      job.rejection = error;
    } else if (/^(22P0[25]|22021|22003|PR00[45])$/.test(sqlstate(error))) {
      // These errors concern the message's own id or sequence number, so waiting does not help.
      job.rejection = Object.assign(new PoisonError(describe(error), { cause: error }), { attempts: 1 });
    } else if (isConflict(error)) {
      this.afterConflict(jobs, job, error);
    } else {
      warn(this.options, `cannot use the database, retrying: ${describe(error)}`);
      [job.lost, job.unreachable, job.due] = [false, true, now + backoffMs(++job.outages, 5000)];
    }
  }

  /** Makes the attempt count even if the process dies. Returns whether the handler may run now. */
  private async noteStart(job: Job): Promise<boolean> {
    let answer: string;
    try {
      answer = await this.call([
        `select concat_ws('|', verdict, attempts, extract(epoch from first_failed_at)::bigint, last_error)
         from postrider.inbox_start_attempt($1::text, $2::text, ${this.limit}, ${job.alone || !this.concurrent}, $3::text)`,
        [this.inbox.consumer, job.message.id, this.inbox.source ?? ''],
      ]);
    } catch (error) {
      if (this.isMissing('inbox_start_attempt', error)) return true;
      throw error;
    }
    const [verdict, attempts, since, text] = answer.split('|');
    if (verdict === 'exhausted') {
      const history = { attempts: Number(attempts), firstFailedAt: new Date(Number(since) * 1000) };
      job.rejection = Object.assign(new RejectedError(text), history);
    }
    job.alone ||= verdict === 'alone';
    job.noted = verdict === 'start';
    return job.noted;
  }

  private async cancelNote(job: Job): Promise<void> {
    if (!job.noted) return;
    const key = [this.inbox.consumer, job.message.id, this.inbox.source ?? ''];
    await this.call(['select postrider.inbox_cancel_attempt($1::text, $2::text, $3::text)::text', key]);
    job.noted = false;
  }

  /** During a slow attempt, shows that this process is alive and ends a frozen one's sessions. */
  private watch(): void {
    if (this.running.size === 0) {
      clearInterval(this.watcher);
      this.watcher = undefined;
    } else if ([...this.running.values()].some((since) => performance.now() - since > 1000)) {
      this.heartbeat ??= this.beat();
    }
  }

  private async beat(): Promise<void> {
    try {
      const query = `select count(pg_terminate_backend(pid))::text from postrider.inbox_heartbeat(${this.process}) as pid`;
      const ended = await this.call([query]);
      if (ended !== '0') warn(this.options, `terminated ${ended} database sessions of a frozen consumer`);
    } catch (error) {
      if (!this.isMissing('inbox_heartbeat', error)) {
        warn(this.options, `cannot check for frozen consumers: ${describe(error)}`);
      }
    }
    this.heartbeat = undefined;
  }

  private async call(statement: Statement): Promise<string> {
    let value = '';
    await this.database(async (_, sql) => {
      value = await fetch(sql, statement, this.setup(true));
    });
    return value;
  }

  /** Overrides the role's defaults, locally so that a pooler can be used, and names the process. */
  private setup(readCommitted: boolean): string[] {
    return [
      `set transaction ${readCommitted ? 'isolation level read committed ' : ''}read write`,
      `select set_config('statement_timeout', '${this.timeoutMs}', true) as a,
        set_config('lock_timeout', '0', true) as b,
        set_config('idle_in_transaction_session_timeout', '0', true) as c,
        pg_advisory_xact_lock_shared(1886352244, ${this.process})::text as d`,
    ];
  }

  /** Waits for the other batches of this consumer that have taken this lock, in any process. */
  private turn(): string {
    const name = Buffer.from(this.inbox.consumer).toString('hex');
    return `select pg_advisory_xact_lock(1886352245, hashtext('${name}'))::text`;
  }

  /** Recognises the inbox of an earlier release, and warns once. */
  private isMissing(name: string, error: unknown): boolean {
    if (sqlstate(error) !== '42883') return false;
    this.warnOnce(`postrider.${name} is missing: run \`postrider init --inbox\``);
    return true;
  }

  private warnOnce(line: string): void {
    if (!this.warned.has(line)) warn(this.options, line);
    this.warned.add(line);
  }

  private report(job: Job, ms: number): void {
    if (job.rejection) [job.alone, job.due] = [false, 0];
    try {
      this.options.onOutcome?.(job.message, job.outcome ?? job.rejection?.reason ?? 'retry', ms);
    } catch (error) {
      warn(this.options, `onOutcome failed: ${describe(error)}`);
    }
  }
}
