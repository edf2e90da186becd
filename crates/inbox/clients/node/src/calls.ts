/** The library's short transactions, and the heartbeats by which other processes know that this one is alive. */

import { randomInt } from 'node:crypto';
import { type Database, fetch, type Statement, sqlstate } from './database';
import { describe } from './errors';
import { Fallbacks } from './fallbacks';
import type { Reporter } from './reporter';

/** postrider.inbox_heartbeat allows 20 seconds. */
const HEARTBEAT_MS = 3000;

/** Longer values are worth a round trip to send them as parameters instead of quoting them. */
const INLINE_CHARACTERS_MAX = 8192;

/** The database's encoding cannot represent a text. */
const UNTRANSLATABLE = ['22P05', '22021'];

export class Calls<T> {
  readonly process = randomInt(2 ** 31);
  readonly timeoutMs: number;
  readonly fallbacks: Fallbacks;
  /** The running attempts. */
  private readonly running = new Set<{ since: number }>();
  private watcher?: NodeJS.Timeout;
  private beating?: Promise<void>;

  constructor(
    readonly database: Database<T>,
    timeoutMs: number,
    private readonly reporter: Reporter,
  ) {
    this.timeoutMs = Math.ceil(timeoutMs);
    this.fallbacks = new Fallbacks(reporter);
  }

  /** Runs a statement in a READ COMMITTED transaction of its own, and returns its value. */
  async call(statement: Statement): Promise<string> {
    const isLarge = statement[1]?.some((value) => value && value.length > INLINE_CHARACTERS_MAX);
    let value = '';
    await this.database(async (_, sql) => {
      const [begin, settings] = this.setup(true);
      if (isLarge) await fetch(sql, [settings], [begin]);
      value = await fetch(sql, statement, isLarge ? [] : [begin, settings]);
    });
    return value;
  }

  /** Like `call`, but moves on to the next statement if the database's encoding lacks a character. */
  async callFirstRepresentable(statement: Statement, ...[next, ...rest]: Statement[]): Promise<string> {
    try {
      return await this.call(statement);
    } catch (error) {
      if (!next || !UNTRANSLATABLE.includes(sqlstate(error))) throw error;
      return this.callFirstRepresentable(next, ...rest);
    }
  }

  /** Overrides the role's defaults, locally so that a pooler can be used, and names the process. */
  setup(readCommitted: boolean): [string, string] {
    return [
      `set transaction ${readCommitted ? 'isolation level read committed ' : ''}read write`,
      `select set_config('statement_timeout', '${this.timeoutMs}', true) as a,
        set_config('lock_timeout', '0', true) as b,
        set_config('idle_in_transaction_session_timeout', '0', true) as c,
        pg_advisory_xact_lock_shared(1886352244, ${this.process})::text as d`,
    ];
  }

  /** Sends heartbeats if an attempt is slow, until the returned function is called. */
  watch(): () => void {
    const attempt = { since: performance.now() };
    this.running.add(attempt);
    this.watcher ??= setInterval(() => this.tick(), HEARTBEAT_MS).unref();
    return () => this.running.delete(attempt);
  }

  /** Shows that this process is alive, and ends the sessions of a frozen one. */
  heartbeat(): Promise<void> {
    this.beating ??= this.beat();
    return this.beating;
  }

  private tick(): void {
    if (this.running.size === 0) {
      clearInterval(this.watcher);
      this.watcher = undefined;
    } else if ([...this.running].some(({ since }) => performance.now() - since > 1000)) {
      this.heartbeat();
    }
  }

  private async beat(): Promise<void> {
    try {
      const query = `select count(pg_terminate_backend(pid))::text from postrider.inbox_heartbeat(${this.process}) as pid`;
      const ended = Number(await this.fallbacks.optional('inbox_heartbeat', this.call([query])));
      if (ended > 0) this.reporter.warn(`terminated ${ended} database sessions of a frozen consumer`);
    } catch (error) {
      this.reporter.warn(`cannot check for frozen consumers: ${describe(error)}`);
    }
    this.beating = undefined;
  }
}
