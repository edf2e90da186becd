/** The library's short transactions. */

import { fetch, type Statement, sqlstate } from './database';
import { Fallbacks } from './fallbacks';
import { Heartbeat } from './heartbeat';
import type { Reporter } from './reporter';
import type { Source } from './session';
import { setup } from './transaction';
import { Watchdog } from './watchdog';

/** The database's encoding cannot represent a text. */
const UNTRANSLATABLE = ['22P05', '22021'];

export class Calls<T> {
  readonly timeoutMs: number;
  readonly fallbacks: Fallbacks;
  readonly watchdog: Watchdog<T>;

  constructor(source: Source<T>, timeoutMs: number, reporter: Reporter, signal?: AbortSignal) {
    this.timeoutMs = Math.ceil(timeoutMs);
    this.fallbacks = new Fallbacks(reporter, (statement) => this.call(statement));
    const heartbeat = new Heartbeat(this.timeoutMs, this.fallbacks, reporter);
    this.watchdog = new Watchdog(source, this.timeoutMs, heartbeat, reporter, signal);
  }

  /**
   * Runs a statement in a READ COMMITTED transaction of its own, and returns its value. Without `bind`, the values
   * may be quoted into the text to save a round trip, so they must only be names and numbers.
   */
  async call(statement: Statement, { bind = false } = {}): Promise<string> {
    let value = '';
    await this.watchdog.transact(async (_, sql, session) => {
      const [begin, settings] = setup(session, this.timeoutMs, 'call');
      if (bind) await fetch(sql, [settings], [begin]);
      value = await fetch(sql, statement, bind ? [] : [begin, settings]);
    });
    return value;
  }

  /**
   * Runs a statement whose values include a body, headers or an error's text. They are bound, because logs and traces
   * record the text of statements. It moves on to the next statement if the database's encoding lacks a character.
   */
  async callWithContent(statement: Statement, ...[next, ...rest]: Statement[]): Promise<string> {
    try {
      return await this.call(statement, { bind: true });
    } catch (error) {
      if (!next || !UNTRANSLATABLE.includes(sqlstate(error))) throw error;
      return this.callWithContent(next, ...rest);
    }
  }
}
