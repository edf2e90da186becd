/** The library's short transactions. */

import { Fallbacks } from '../database/fallbacks';
import type { Source } from '../database/source';
import { nestedAdapters, type Statement } from '../database/sql';
import { sqlstate } from '../model/errors';
import type { Log } from '../telemetry/log';
import type { HasHealth } from '../telemetry/status';
import { Heartbeats } from './heartbeats';
import { Watchdog } from './patrol';
import { setup } from './setup';

/** The database's encoding cannot represent a text. */
const UNTRANSLATABLE = ['22P05', '22021'];

/**
 * The time for which a worker waits for a message that another transaction holds. A heartbeat has to fit into it,
 * because that finds a frozen process only while it blocks this one.
 */
export const LOCK_WAIT_MS = 3000;

interface CallOptions {
  /** Without it, the values may be quoted into the text to save a round trip, so they must be names and numbers. */
  bind?: boolean;
  /** Waits only briefly for a lock. */
  isImpatient?: boolean;
}

export class Calls<T> {
  readonly timeoutMs: number;
  readonly fallbacks: Fallbacks;
  readonly watchdog: Watchdog<T>;
  readonly heartbeats: Heartbeats<T>;

  constructor(source: Source<T>, timeoutMs: number, reporter: Log & HasHealth, signal?: AbortSignal) {
    this.timeoutMs = Math.ceil(timeoutMs);
    this.fallbacks = new Fallbacks(reporter, (statement) => this.call(statement));
    // A heartbeat would run inside the transaction that it is meant to observe.
    const beat = async () => (nestedAdapters.has(source) ? undefined : this.heartbeats.beat());
    this.watchdog = new Watchdog(source, this.timeoutMs, beat, reporter, signal);
    this.heartbeats = new Heartbeats(this.watchdog, this.timeoutMs, this.fallbacks, reporter);
  }

  /** Runs a statement in a READ COMMITTED transaction of its own, and returns its value. */
  async call(statement: Statement, { bind, isImpatient }: CallOptions = {}): Promise<string> {
    let value = '';
    await this.watchdog.transact(async (_, watch) => {
      const [begin, settings] = setup(watch, this.timeoutMs, 'call', {
        lockTimeoutMs: isImpatient ? LOCK_WAIT_MS : 0,
      });
      if (bind) await watch.fetch([settings], [begin]);
      value = await watch.fetch(statement, bind ? [] : [begin, settings]);
    });
    return value;
  }

  /**
   * Runs a statement whose values include a body, headers or an error's text. They are bound, because logs and traces
   * record the text of statements. It moves on to the next statement if the database's encoding lacks a character.
   */
  async callWithContent(
    [statement, next, ...rest]: [Statement, ...Statement[]],
    options?: CallOptions,
  ): Promise<string> {
    try {
      return await this.call(statement, { ...options, bind: true });
    } catch (error) {
      if (!next || !UNTRANSLATABLE.includes(sqlstate(error))) throw error;
      return this.callWithContent([next, ...rest], options);
    }
  }
}
