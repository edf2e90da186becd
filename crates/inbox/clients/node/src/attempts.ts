/** Runs handlers in inbox transactions, and decides what becomes of each message. */

import { randomInt, randomUUID } from 'node:crypto';
import { type Database, fetch, type Queryable, type Statement, sqlstate } from './database';
import { describe, EarlyError, PoisonError, RejectedError } from './errors';
import {
  claimRow,
  claimStatement,
  type Inbox,
  type Message,
  type Outcome,
  type Properties,
  shouldProcess,
} from './inbox';
import { backoffMs, type RetryOptions, warn } from './retry';
import type { Job } from './scheduler';
import { inSpan } from './tracing';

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

// A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
// library's transaction, so they also reveal that a handler has replaced it.
const GUARD = [
  "declare postrider_guard cursor with hold for select current_setting('postrider: a handler must not commit')",
  'savepoint postrider_guard',
];
const CHECK_GUARD: Statement = ['move 0 in postrider_guard'];
const RELEASE_GUARD: Statement = ['close postrider_guard'];
const EXAMINE: Statement = ['rollback to savepoint postrider_guard'];

/** postrider.inbox_heartbeat allows 20 seconds. */
const HEARTBEAT_MS = 3000;

const ENDED = 'the handler committed or rolled back, and may have written outside the transaction';

/** Leaves a transaction without a commit. */
const ROLLBACK = new Error('rolled back by the inbox');

/** A handler's error, and whether the library's transaction was still open, or ended by it, or lost. */
interface Failure {
  cause: unknown;
  state: 'open' | 'ended' | 'lost';
}

/** Safe for concurrent use, as long as each job has one caller at a time. */
export class Attempts<T> {
  private readonly process = randomInt(2 ** 31);
  private readonly setup: string[];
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
    // These override the role's defaults, locally so that a pooler can be used, and name the process.
    this.setup = [
      'set transaction isolation level read committed read write',
      `select set_config('statement_timeout', '${Math.ceil(statementTimeoutMs)}', true) as a,
        set_config('lock_timeout', '0', true) as b,
        set_config('idle_in_transaction_session_timeout', '0', true) as c,
        pg_advisory_xact_lock_shared(1886352244, ${this.process})::text as d`,
    ];
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  async check(): Promise<void> {
    const trial = claimRow(this.inbox, { id: randomUUID(), body: Buffer.alloc(0) });
    await this.database(async (_, sql) => {
      await fetch(sql, claimStatement(this.inbox, [trial]), this.setup);
      throw ROLLBACK;
    }).catch((error) => {
      if (error !== ROLLBACK) throw error;
    });
  }

  /** Makes one attempt. Afterwards each job has an outcome, a rejection, or the time of its next try. */
  async run(jobs: Job[], handler: AnyHandler<T>): Promise<void> {
    const [first, started] = [jobs[0] as Job, performance.now()];
    const rows: object[] = [];
    for (const job of jobs) {
      try {
        rows.push(claimRow(this.inbox, job.message));
      } catch (error) {
        if (!(error instanceof PoisonError)) throw error;
        job.rejection = error;
        return this.report(job, 0);
      }
    }
    this.running.set(first, started);
    this.watcher ??= setInterval(() => this.watch(), HEARTBEAT_MS).unref();
    let failed: Job | undefined;
    try {
      if (!first.message.redelivered || first.noted || (await this.noteStart(first))) {
        failed = await this.handle(jobs, rows, handler);
      }
      first.outages = 0;
    } catch (error) {
      if (jobs.length === 1) this.afterError(first, error);
    }
    this.running.delete(first);
    const ms = (performance.now() - started) / jobs.length;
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

  /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
  private async handle(jobs: Job[], rows: object[], handler: AnyHandler<T>): Promise<Job | undefined> {
    let verdicts: string[] = [];
    let current: Job | undefined;
    let failure: Failure | undefined;
    try {
      await this.database(async (transaction, sql) => {
        verdicts = (await fetch(sql, claimStatement(this.inbox, rows), [...this.setup, ...GUARD])).split(' ');
        const work = jobs.filter((_, index) => shouldProcess(verdicts[index] ?? ''));
        if (work.length === 0) await fetch(sql, RELEASE_GUARD);
        for (const job of work) {
          current = job;
          try {
            await inSpan(this.inbox.consumer, job.message, () => handler(job.message, transaction));
            await fetch(sql, job === work.at(-1) ? RELEASE_GUARD : CHECK_GUARD);
          } catch (cause) {
            failure = { cause, state: await examine(sql) };
            throw ROLLBACK;
          }
        }
      });
    } catch (cause) {
      if (!current) {
        if (cause instanceof RejectedError) await this.cancelNote(jobs[0] as Job);
        throw cause;
      }
      // Without a failure of the handler, the commit has failed.
      if (!failure && jobs.length > 1) return undefined;
      failure ??= { cause, state: /^($|08|57P)/.test(sqlstate(cause)) ? 'lost' : 'open' };
    }
    if (current && failure) return this.afterFailure(current, failure);
    for (const [index, job] of jobs.entries()) {
      if (verdicts[index] === 'stale') await this.cancelNote(job);
      [job.outcome, job.noted] = [verdicts[index] as Outcome, false];
    }
    return undefined;
  }

  private async afterFailure(job: Job, { cause, state }: Failure): Promise<Job | undefined> {
    const text = state === 'ended' ? `${ENDED}: ${describe(cause)}` : describe(cause);
    // A handler can give up because the loop is stopping.
    if (state !== 'ended' && this.options.signal?.aborted) return undefined;
    if (state === 'lost' && !job.lost) {
      // This is probably an outage. The handler is blamed if it recurs while the database works.
      warn(this.options, `${job.message.id}: lost the database connection, retrying: ${text}`);
      [job.lost, job.due] = [true, performance.now() + backoffMs(1, 5000)];
      return undefined;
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

  /** Deals with an error that did not come from the handler. */
  private afterError(job: Job, error: unknown): void {
    const now = performance.now();
    if (error instanceof EarlyError) {
      job.earlySince ??= now;
      job.due = now + 100;
      if (now - job.earlySince >= this.earlyWaitMs) job.rejection = error;
    } else if (error instanceof RejectedError) {
      job.rejection = error;
    } else if (/^(22P0[25]|22021|22003|PR00[45])$/.test(sqlstate(error))) {
      // These errors concern the message's own id or sequence number, so waiting does not help.
      job.rejection = Object.assign(new PoisonError(describe(error), { cause: error }), { attempts: 1 });
    } else {
      warn(this.options, `cannot use the database, retrying: ${describe(error)}`);
      [job.lost, job.due] = [false, now + backoffMs(++job.outages, 5000)];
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
      value = await fetch(sql, statement, this.setup);
    });
    return value;
  }

  /** Recognises the inbox of an earlier release, and warns once. */
  private isMissing(name: string, error: unknown): boolean {
    if (sqlstate(error) !== '42883') return false;
    if (!this.warned.has(name))
      warn(this.options, `postrider.${name} is missing: run \`postrider init --inbox\``);
    this.warned.add(name);
    return true;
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

function examine(sql: Queryable): Promise<Failure['state']> {
  return fetch(sql, EXAMINE).then(
    () => 'open',
    (error) => (['25P01', '3B001'].includes(sqlstate(error)) ? 'ended' : 'lost'),
  );
}
