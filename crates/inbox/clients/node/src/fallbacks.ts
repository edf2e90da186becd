/** Keeps a consumer working on the inbox of an earlier release. */

import { sqlstate } from './database';
import type { Reporter } from './reporter';

export class Fallbacks {
  /** Whether `postrider.inbox_guard` is missing or cannot be used. */
  avoidOneCall = false;
  /** Whether the inbox is too old for other isolation levels. */
  readCommitted = false;
  private readonly warned = new Set<string>();

  constructor(private readonly reporter: Reporter) {}

  /** Returns whether a claim that has failed can succeed with another setup, and selects that. */
  adapt(error: unknown, oneCall: boolean, readCommitted: boolean): boolean {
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

  /** Returns the value of a call, or an empty text if the inbox does not have the function. */
  optional(name: string, call: Promise<string>): Promise<string> {
    return call.catch((error) => (this.isMissing(name, error) ? '' : Promise.reject(error)));
  }

  private isMissing(name: string, error: unknown): boolean {
    if (sqlstate(error) !== '42883') return false;
    this.warnOnce(`postrider.${name} is missing: run \`postrider init --inbox\``);
    return true;
  }

  private warnOnce(line: string): void {
    if (!this.warned.has(line)) this.reporter.warn(line);
    this.warned.add(line);
  }
}
