/** The library's own connections, for the option `databaseUrl`. */

import type { Socket } from 'node:net';
import { Client, type ClientBase, type ClientConfig, DatabaseError } from 'pg';
import { describe } from '../model/errors';
import { shuffled, within } from '../model/waiting';
import { isConflict } from './errors';
import { destroy } from './open-results';
import type { Borrower, Source } from './source';
import { fetch, Pipelined } from './sql';
import type { DatabaseTarget } from './url';

const CONNECT_TIMEOUT_MS = 10_000;

/** For each value of `target_session_attrs`, a query for whether the server is acceptable. */
const ACCEPTABLE = {
  primary: 'select not pg_is_in_recovery()',
  'read-write': "select current_setting('transaction_read_only') = 'off'",
};

/** Opens pg connections as they are needed, and keeps them. An idle one does not keep the process alive. */
export class Pool {
  private readonly open = new Set<Client>();
  private idle: Client[] = [];

  constructor(private readonly target: DatabaseTarget) {}

  /** What the URL asks for in vain. */
  get warnings(): string[] {
    return this.target.warnings ?? [];
  }

  readonly transaction: Source<ClientBase> = async (work, borrower) => {
    const client = this.idle.pop() ?? (await this.connect(borrower));
    const socket = client.connection.stream as Socket;
    socket.ref();
    borrower.attach({ client, discard: () => this.discard(client) });
    try {
      const sql = new Pipelined(client);
      await work(client, sql);
      await sql.commitAfter('');
    } catch (error) {
      // After a failover, the same address may lead to another server.
      const suspect = error instanceof DatabaseError && !isConflict(error);
      const rollBack = async () => client.query('rollback'); // An instrumented client can also throw at once.
      if (suspect || !(await rollBack().catch(() => false))) this.discard(client);
      throw error;
    } finally {
      socket.unref();
      if (this.open.has(client)) this.idle.push(client);
    }
  };

  /** Closes idle connections until at most `count` are open. */
  trim(count: number): void {
    for (const client of this.idle.splice(0, this.open.size - count)) this.disconnect(client);
  }

  async close(): Promise<void> {
    this.idle = [];
    await Promise.all([...this.open].map((client) => this.disconnect(client)));
  }

  /** The idle connections have probably been lost too, and each would cost a try. */
  private discard(client: Client): void {
    if (!this.open.has(client)) return;
    for (const lost of [client, ...this.idle.splice(0)]) this.destroy(lost);
  }

  /** Tries each host in turn. */
  private async connect(borrower: Borrower): Promise<Client> {
    const { hosts, isBalanced, connectTimeoutMs, tlsHint } = this.target;
    const failures: string[] = [];
    borrower.isConnecting = true;
    for (const host of isBalanced ? shuffled(hosts) : hosts) {
      try {
        return await this.connectTo(
          host,
          connectTimeoutMs ?? Math.min(CONNECT_TIMEOUT_MS, borrower.deadlineMs),
        );
      } catch (error) {
        failures.push(describe(error));
      }
    }
    if (tlsHint && /SSL|certificate/.test(failures.join())) failures.push(tlsHint);
    // Hides the SQLSTATE, so that a refused login is never blamed on the message.
    throw new Error(failures.join('; '));
  }

  private async connectTo(host: ClientConfig, timeoutMs: number): Promise<Client> {
    const { sessionAttrs } = this.target;
    const client = await this.logInPreferringTls(host, timeoutMs);
    try {
      if (sessionAttrs && (await within(timeoutMs, fetch(client, [ACCEPTABLE[sessionAttrs]]))) !== 'true') {
        throw new Error(`${client.host}:${client.port} does not match target_session_attrs=${sessionAttrs}`);
      }
    } catch (error) {
      this.destroy(client);
      throw error;
    }
    return client;
  }

  /** Like libpq, this tries again without TLS if the server declines it, or if the handshake or the login fails. */
  private async logInPreferringTls(host: ClientConfig, timeoutMs: number): Promise<Client> {
    const end = performance.now() + timeoutMs;
    const create = (config: ClientConfig, connectionTimeoutMillis: number) =>
      new Client({ ...config, connectionTimeoutMillis, keepAlive: true });
    const plain = create(host, timeoutMs);
    if (!this.target.prefersTls || plain.host.startsWith('/')) return this.logIn(plain);
    const encrypted = create({ ...host, ssl: { rejectUnauthorized: false } }, timeoutMs);
    const socket = encrypted.connection.stream as Socket;
    try {
      return await this.logIn(encrypted);
    } catch (withTls) {
      const hasBegunTls = encrypted.connection.stream !== socket;
      const remainingMs = Math.floor(end - performance.now());
      const hasAnswered = hasBegunTls || socket.bytesRead > 0;
      if (!hasAnswered || remainingMs <= 0) throw withTls;
      return this.logIn(create(host, remainingMs)).catch((error) => {
        throw hasBegunTls ? new Error(`${describe(withTls)}; without TLS: ${describe(error)}`) : error;
      });
    }
  }

  private async logIn(client: Client): Promise<Client> {
    this.open.add(client);
    client.on('error', () => {}); // The next query reports a lost connection.
    try {
      await Promise.all([this.target.requiresChannelBinding && channelIsBound(client), client.connect()]);
    } catch (error) {
      this.destroy(client);
      throw error;
    }
    return client;
  }

  private destroy(client: Client): void {
    this.open.delete(client);
    destroy(client);
  }

  private async disconnect(client: Client): Promise<void> {
    this.open.delete(client);
    await within(5000, client.end()).catch(() => client.connection.stream.destroy());
  }
}

/** Rejects unless the server authenticates with channel binding. pg only prefers that, and cannot require it. */
function channelIsBound(client: Client): Promise<void> {
  const { connection } = client;
  const others = ['authenticationCleartextPassword', 'authenticationMD5Password', 'readyForQuery'];
  return new Promise((resolve, reject) => {
    const refuse = () => {
      connection.stream.destroy(); // This comes before pg's listener, which would send the password.
      reject(
        new Error(
          'channel_binding=require needs TLS and SCRAM authentication, which the server has not used',
        ),
      );
    };
    for (const event of others) connection.on(event, refuse);
    connection.on('authenticationSASLContinue', () => {
      if (Object(client).saslSession?.mechanism !== 'SCRAM-SHA-256-PLUS') refuse();
    });
    connection.on('authenticationSASLFinal', () => {
      connection.off('readyForQuery', refuse);
      resolve();
    });
  });
}
