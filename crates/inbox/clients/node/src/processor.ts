/** Runs a handler in an inbox transaction, through failures and database outages. */

import { randomUUID } from 'node:crypto';
import { Client, type ClientBase, DatabaseError, type QueryResult } from 'pg';
import { describe, EarlyError, PoisonError, RejectedError } from './errors';
import { asInbox, claimQuery, type Inbox, type Message, recordFailureQuery, shouldProcess } from './inbox';
import { backoff, Outage, type RetryOptions, warn, within } from './retry';

/** Writes through the given client, and neither commits nor rolls back. */
export type Handler = (message: Required<Message>, database: ClientBase) => Promise<unknown>;

export type Outcome = 'process' | 'duplicate' | 'stale';

export interface ProcessorOptions extends RetryOptions {
  databaseUrl: string;
  /** How often the handler may fail. Outages do not count. Default: 8. */
  attempts?: number;
  /** How long a message waits for a missing predecessor. Default: 5,000. */
  earlyWaitMs?: number;
  /** The time limit of each SQL statement, or 0 for none. Default: 30,000. */
  statementTimeoutMs?: number;
}

/** The handler failed, the inbox has counted the attempt, and attempts remain. */
class HandlerError extends Error {
  constructor(
    cause: unknown,
    readonly attempts: number,
  ) {
    super(describe(cause), { cause });
  }
}

/** Handles one message at a time, in call order, on its own connection, which it opens on first use. */
export class Processor {
  readonly inbox: Inbox;
  private readonly options: RetryOptions & Required<Omit<ProcessorOptions, keyof RetryOptions>>;
  private client?: Client;
  private lastCall: Promise<unknown> = Promise.resolve();

  constructor(inbox: Inbox | string, options: ProcessorOptions) {
    const { attempts = 8, earlyWaitMs = 5000, statementTimeoutMs = 30_000 } = options;
    if (!options.databaseUrl) throw new TypeError('databaseUrl is required');
    if (!(attempts >= 1 && earlyWaitMs >= 0 && statementTimeoutMs >= 0 && statementTimeoutMs < 2.1e9)) {
      throw new TypeError('attempts must be at least 1, and times between 0 and 24 days');
    }
    this.inbox = asInbox(inbox);
    this.options = { ...options, attempts, earlyWaitMs, statementTimeoutMs };
  }

  /**
   * Resolves when the message may be acknowledged. Waits for as long as the database is unusable, because
   * a requeue would use up a delivery.
   *
   * @throws RejectedError if the message must be parked or dead-lettered.
   */
  process(message: Message, handler: Handler): Promise<Outcome> {
    const complete = { ...message, type: message.type ?? '', headers: message.headers ?? {} };
    return this.enqueue(() => this.retry(complete, handler));
  }

  /** Rejects unless the database accepts a claim. The trial claim is rolled back. */
  check(): Promise<void> {
    return this.enqueue(async () => {
      try {
        const client = await this.connect();
        await this.begin(client, claimQuery(this.inbox, { id: randomUUID(), body: Buffer.alloc(0) }));
        await client.query('rollback');
      } catch (error) {
        await this.close();
        throw error;
      }
    });
  }

  /** Closes the connection, which rolls back an open transaction. */
  async close(): Promise<void> {
    const client = this.client;
    this.client = undefined;
    if (client) await within(5000, client.end()).catch(() => client.connection.stream.destroy());
  }

  private enqueue<T>(call: () => Promise<T>): Promise<T> {
    const result = this.lastCall.then(call, call);
    this.lastCall = result;
    return result;
  }

  private async retry(message: Required<Message>, handler: Handler): Promise<Outcome> {
    const claim = claimQuery(this.inbox, message);
    const outage = new Outage('cannot use the database', this.options);
    let earlyDeadline: number | undefined;
    for (;;) {
      try {
        return await this.attempt(claim, message, handler);
      } catch (error) {
        if (error instanceof HandlerError) {
          warn(this.options, `${message.id}: failure ${error.attempts}: ${error.message}`);
          await backoff(error.attempts, 30_000, this.options);
        } else if (error instanceof EarlyError) {
          earlyDeadline ??= performance.now() + this.options.earlyWaitMs;
          if (performance.now() >= earlyDeadline) throw error;
          await backoff(1, 100, this.options);
        } else if (error instanceof RejectedError) {
          throw error;
        } else {
          await this.close(); // After a failover, the same address may lead to another server.
          // These errors concern the message's own id or sequence number, so waiting does not help.
          if (error instanceof DatabaseError && /^(22|PR004|PR005)/.test(error.code ?? '')) {
            throw Object.assign(new PoisonError(error.message, { cause: error }), { attempts: 1 });
          }
          await outage.waitAfter(error);
        }
      }
    }
  }

  private async attempt(claim: string, message: Required<Message>, handler: Handler): Promise<Outcome> {
    const client = await this.connect();
    const { verdict } = await this.begin<{ verdict: Outcome }>(client, claim);
    if (verdict !== 'process') await client.query('rollback');
    if (!shouldProcess(verdict)) return verdict;
    try {
      await handler(message, client);
      // COMMIT reports no error if the handler swallowed an SQL error or rolled back. SAVEPOINT does.
      await client.query('savepoint postrider; commit');
      return verdict;
    } catch (cause) {
      // If the connection was lost, this throws too, and the attempt is not counted.
      await client.query('rollback');
      type Failures = { attempts: number | null; first_failed_at: Date | string };
      const record = recordFailureQuery(this.inbox, message, cause);
      const { attempts, first_failed_at } = await this.begin<Failures>(client, record);
      await client.query('commit');
      if (attempts === null) return 'duplicate'; // Another copy was completed in the meantime.
      const isPoison = cause instanceof PoisonError;
      if (!isPoison && attempts < this.options.attempts) throw new HandlerError(cause, attempts);
      const rejection = isPoison ? cause : new RejectedError(describe(cause), { cause });
      throw Object.assign(rejection, { attempts, firstFailedAt: new Date(first_failed_at) });
    }
  }

  /** Starts a transaction with `query`. SET LOCAL overrides the role's defaults and works through a pooler. */
  private async begin<Row>(client: Client, query: string): Promise<Row> {
    const results: QueryResult | QueryResult[] = await client.query(
      `begin isolation level read committed read write;
       set local statement_timeout = ${Math.ceil(this.options.statementTimeoutMs)};
       set local lock_timeout = 0; set local idle_in_transaction_session_timeout = 0; ${query}`,
    );
    return [results].flat().at(-1)?.rows[0];
  }

  private async connect(): Promise<Client> {
    if (this.client) return this.client;
    const { databaseUrl, statementTimeoutMs } = this.options;
    const client = new Client({
      connectionString: databaseUrl,
      connectionTimeoutMillis: 10_000,
      // Detects a server that no longer answers at all.
      query_timeout: statementTimeoutMs && statementTimeoutMs + 30_000,
      keepAlive: true,
    });
    this.client = client;
    client.on('error', () => {}); // The next query reports a lost connection.
    await client.connect().catch((cause) => {
      // Hides the SQLSTATE, so that a refused login is never blamed on the message.
      throw new Error(describe(cause), { cause });
    });
    return client;
  }
}
