/** The library's short transactions, and the proof of each commit that leads to an acknowledgement. */

import { escapeLiteral } from 'pg';
import { meaningOf, QUESTION, RolledBackError, UnknownOutcomeError, withTicket } from '../database/proof';
import type { Connection, Source } from '../database/source';
import { nestedAdapters, ownAdapters, Pipelined, type Statement } from '../database/sql';
import { describe, sqlstate } from '../model/errors';
import { untraced } from '../telemetry/tracing';
import { callSetup, type Limits } from './setup';
import { CrowdedError } from './watch';
import { type Surroundings, Watchdog, type Work } from './watchdog';

/** The database's encoding cannot represent a text. */
const UNTRANSLATABLE = ['22P05', '22021'];

/** The time for which a worker waits for a message that another transaction holds. */
export const LOCK_WAIT_MS = 3000;

interface CallOptions {
  /** Without it, the values may be quoted into the text to save a round trip, so they must be names and numbers. */
  bind?: boolean;
  /** Waits only briefly for a lock. */
  isImpatient?: boolean;
  /** An acknowledgement can follow the call, so the server has to confirm its commit. */
  needsProof?: boolean;
}

export class Calls<T> {
  readonly watchdog: Watchdog<T>;

  constructor(
    private readonly source: Source<T>,
    readonly limits: Limits,
    surroundings: Surroundings,
  ) {
    this.watchdog = new Watchdog(source, limits, (ticket) => this.statusOf(ticket), surroundings);
  }

  /** If the work has fetched a ticket, this resolves only when the server has confirmed the commit. */
  async transact(work: Work<T>): Promise<void> {
    const { proof, connection, sql } = await this.watchdog.transact(work);
    // On its own connections, the library has seen the tag of the COMMIT.
    if (!proof.ticket || proof.isWaived || sql instanceof Pipelined) return;
    const answer = await this.askAbout(proof.ticket, connection).catch((error) => {
      throw error instanceof CrowdedError ? error : new UnknownOutcomeError(describe(error));
    });
    const meaning = meaningOf(answer);
    if (meaning === 'rolled_back') throw new RolledBackError();
    if (meaning === 'unknown') throw new UnknownOutcomeError(`its status is ${answer || 'unknown'}`);
  }

  /** Runs a statement in a READ COMMITTED transaction of its own, and returns its value. */
  async call(
    [text, values]: Statement,
    { bind, isImpatient, needsProof = false }: CallOptions = {},
  ): Promise<string> {
    let value = '';
    await this.transact(async (_, watch) => {
      const [begin, settings] = callSetup(this.limits, isImpatient ? LOCK_WAIT_MS : 0, needsProof);
      if (bind) await watch.fetch([settings], [begin]);
      const before = bind ? [] : [begin, settings];
      value = await (needsProof
        ? watch.fetchWithTicket([withTicket(text), values], before)
        : watch.fetch([text, values], before));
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

  /** Asks about a transaction whose commit is late or whose handler is slow. */
  private async statusOf(ticket: string): Promise<string> {
    // The question would run inside that transaction.
    if (nestedAdapters.has(this.source)) return 'in progress';
    return untraced(() => this.call([QUESTION, [ticket]]));
  }

  /** Sends no setup, which could fail in the transaction of a test. The question takes no lock. */
  private async askAbout(ticket: string, used?: Connection): Promise<string> {
    if (used?.plain && ownAdapters.has(this.source)) {
      // Without values, pg sends one message of the simple protocol, which a pooler cannot split between servers.
      const answer = await this.watchdog.fetch(used.plain, [QUESTION.replace('$1', escapeLiteral(ticket))]);
      // Load balancers other than Pgpool-II keep only transactions on the primary.
      if (meaningOf(answer) !== 'unknown') return answer;
    }
    return this.watchdog.fetch(this.source, [QUESTION, [ticket]]);
  }
}
