/** What the watchdog knows about one transaction. */

import { randomInt } from 'node:crypto';
import { awaitsApplication, destroy, isLeftOpen } from '../database/open-results';
import { Proof, withTicket } from '../database/proof';
import { clientOf } from '../database/revocable';
import type { Borrower, Connection } from '../database/source';
import { fetch, Pipelined, type Queryable, type Statement } from '../database/sql';
import type { Phase, Seen, Waiting } from './judge';

/** The watchdog has ended a wait. This is an outage, whatever the handler makes of it. */
export class DeadlineError extends Error {}

/** A transaction got no connection, although the database is answering the loop's other ones. */
export class CrowdedError extends Error {}

/** The sum of the watchdog's ticks, so that a blocked event loop is not mistaken for a silent server. */
export class Clock {
  nowMs = 0;
  /** How often the database has answered the loop, and when it last did. */
  answers = 0;
  answeredAtMs = 0;
}

/** A period without a sign of life. Each sign starts a new one, which makes late observations void. */
interface Wait {
  readonly sinceMs: number;
  /** The last two observations. */
  seen: Seen[];
}

export class Watch implements Borrower {
  /** Marks the session with an advisory lock. The SQL functions call this the process. */
  readonly number = randomInt(1, 2 ** 31);
  readonly earlierAnswers: number;
  readonly proof = new Proof();
  phase: Exclude<Phase, 'aborted' | 'heartbeat'> = 'starting';
  wait: Wait;
  /** Stays undefined with a driver other than pg. */
  connection?: Connection;
  /** Is set when the transaction has begun. */
  sql?: Queryable;
  /** The handler's second argument. */
  transaction?: unknown;
  isConnecting = false;
  isInWork = false;
  /** The last verdict was not `wait`. */
  isInTrouble = false;
  /** Why the library has given the transaction up. */
  failure?: unknown;
  private readonly startedMs: number;
  private probing?: Promise<void>;
  private traffic = { bytesRead: 0, bytesWritten: 0 };

  /** @param abandon Rejects the transaction's promise without waiting for the driver. */
  constructor(
    private readonly clock: Clock,
    readonly isHeartbeat: boolean,
    readonly deadlineMs: number,
    readonly abandon: (error: unknown) => void,
  ) {
    [this.startedMs, this.earlierAnswers] = [clock.nowMs, clock.answers];
    this.wait = { sinceMs: clock.nowMs, seen: [] };
  }

  get ageMs(): number {
    return this.clock.nowMs - this.startedMs;
  }

  get waitedMs(): number {
    return this.clock.nowMs - this.wait.sinceMs;
  }

  get isAborted(): boolean {
    return this.failure instanceof DeadlineError;
  }

  get isConnected(): boolean {
    return this.sql !== undefined;
  }

  /** Whether a statement is unanswered. */
  get waiting(): Waiting {
    if (!this.connection) return this.probing ? 'yes' : 'unknown';
    const { client } = this.connection;
    return Object(client).readyForQuery === false && !awaitsApplication(client) ? 'yes' : 'no';
  }

  attach(connection: Connection): void {
    [this.connection, this.isConnecting] = [connection, false];
    this.traffic = trafficOf(connection);
    this.restartWait();
  }

  begin(phase: Watch['phase']): void {
    this.phase = phase;
    this.restartWait();
  }

  /** Like `begin`, but keeps a transaction that was given up from continuing when its driver wakes up. */
  proceed(phase: Watch['phase']): void {
    if (this.failure) throw this.failure;
    this.begin(phase);
  }

  /** Runs a statement of the library. */
  async fetch(statement: Statement, setup?: string[]): Promise<string> {
    this.proceed(this.phase);
    const value = await fetch(this.sql as Queryable, statement, setup);
    if (this.failure) throw this.failure;
    this.noteAnswer();
    if (this.phase === 'starting') this.phase = 'library';
    return value;
  }

  /** Runs the first query of a transaction whose commit has to be proven. */
  async fetchWithTicket([text, values]: Statement, setup?: string[]): Promise<string> {
    // On its own connections, the library sees the tag of the COMMIT.
    if (this.sql instanceof Pipelined) return this.fetch([text, values], setup);
    return this.proof.takeTicket(await this.fetch([withTicket(text), values], setup));
  }

  /** Runs a handler, which has no time limit. */
  async handle(handler: () => Promise<unknown>): Promise<void> {
    this.proceed('handler');
    try {
      await handler();
    } finally {
      // The probe may be behind a statement that the handler has left running.
      if (this.probing && !this.failure) await this.probing;
      this.proceed('library');
    }
  }

  /** Closes a pg connection on which a handler has left a result or a COPY open, and returns whether it did. */
  async closeIfLeftOpen(): Promise<boolean> {
    const borrowed = this.connection?.isPassedOn?.() ? undefined : this.connection?.client;
    const client = clientOf(this.transaction) ?? clientOf(this.sql) ?? borrowed;
    if (!client || !(await isLeftOpen(client, () => this.isAborted))) return false;
    destroy(client);
    return true;
  }

  noteAnswer(): void {
    this.restartWait();
    if (this.isHeartbeat) return;
    this.clock.answers++;
    this.clock.answeredAtMs = this.clock.nowMs;
  }

  restartWait(): void {
    this.wait = { sinceMs: this.clock.nowMs, seen: [] };
  }

  /** Notes the signs of life that the driver shows. */
  look(): void {
    if (this.failure) return;
    if (this.isConnecting) this.restartWait();
    else if (this.connection) this.lookAtSocket(this.connection);
    else if (this.phase === 'handler' && !this.probing) this.probeIfInDoubt();
  }

  /** Makes the transaction fail with `error`. */
  end(error: unknown): void {
    this.failure ??= error;
    this.restartWait();
    if (this.connection) this.connection.discard();
    else this.abandon(error);
  }

  private lookAtSocket(connection: Connection): void {
    const [earlier, now] = [this.traffic, trafficOf(connection)];
    this.traffic = now;
    // Until the first answer, the bytes may come from a pooler that has no connection to spare.
    if (now.bytesRead !== earlier.bytesRead && this.phase !== 'starting') this.noteAnswer();
    const hasMoved = now.bytesRead !== earlier.bytesRead || now.bytesWritten !== earlier.bytesWritten;
    // A `Database` can run the application's code after its commit, too.
    const isElsewhere = (this.phase === 'handler' || this.phase === 'commit') && this.waiting === 'no';
    if (hasMoved || isElsewhere) this.restartWait();
  }

  /**
   * Other drivers do not show whether a handler is waiting, so this sends a statement behind the handler's. Without
   * a pid, a session also looks gone if the handler has only aborted its transaction.
   */
  private probeIfInDoubt(): void {
    if (this.waitedMs <= this.deadlineMs && this.wait.seen.at(-1) !== 'gone') return;
    const send = () => fetch(this.sql as Queryable, ['select 1']);
    const answered = () => {
      this.probing = undefined;
      this.restartWait();
    };
    this.restartWait();
    this.probing = send().then(answered, answered);
  }
}

function trafficOf({ client }: Connection): { bytesRead: number; bytesWritten: number } {
  const { bytesRead = 0, bytesWritten = 0 } = Object(client.connection.stream);
  return { bytesRead, bytesWritten };
}
