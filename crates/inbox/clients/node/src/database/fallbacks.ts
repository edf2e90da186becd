/** Keeps a consumer working on the inbox of an earlier release. */

import { sqlstate } from '../model/errors';
import type { Log } from '../telemetry/log';
import type { Statement } from './sql';

export class Fallbacks {
  /** Whether the inbox is too old for other isolation levels. */
  readCommitted = false;
  private lacksGuard = false;
  private isReadOnlyByDefault = false;

  constructor(
    private readonly log: Log,
    private readonly call: (statement: Statement) => Promise<string>,
  ) {}

  /** Whether `postrider.inbox_guard` is missing or cannot be used. */
  get avoidOneCall(): boolean {
    return this.lacksGuard || this.isReadOnlyByDefault;
  }

  /** Returns whether a claim that has failed can succeed with another setup, and selects that. */
  async adapt(error: unknown, oneCall: boolean, readCommitted: boolean): Promise<boolean> {
    if (sqlstate(error) === 'PR001' && !readCommitted) {
      this.readCommitted = true;
      this.log.warnOnce(
        'handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too ' +
          'old: run `postrider init --inbox` and restart the consumer',
      );
      return true;
    }
    if (oneCall && sqlstate(error) === '25006') {
      // A function cannot override this setting. A standby causes the same error, but needs no fallback.
      const setting = await this.call(["select current_setting('default_transaction_read_only')"]);
      this.isReadOnlyByDefault = setting === 'on';
      return this.isReadOnlyByDefault;
    }
    this.lacksGuard = oneCall && this.isMissing('inbox_guard', error);
    return this.lacksGuard;
  }

  /** Returns the value of a call, or an empty text if the inbox does not have the function. */
  optional(name: string, call: Promise<string>): Promise<string> {
    return call.catch((error) => (this.isMissing(name, error) ? '' : Promise.reject(error)));
  }

  private isMissing(name: string, error: unknown): boolean {
    if (sqlstate(error) !== '42883') return false;
    this.log.warnOnce(`postrider.${name} is missing: run \`postrider init --inbox\``);
    return true;
  }
}
