/**
 * Gives each handler a connection that stops working when the handler has settled. Otherwise a promise that
 * outlives its handler, as after a failure in `Promise.all`, would write outside the transaction or in that of
 * another message.
 */

import type { Client } from 'pg';
import { isPlain } from './plain';
import { drizzleStatement } from './sql';
import { inStep, type Step, Steps } from './steps';

type Members = Record<PropertyKey, unknown>;
type Drizzle = { execute(statement: object): Promise<unknown>; transaction(work: Work): Promise<unknown> };
type Work = (client: object) => unknown;
type Send = (...values: unknown[]) => Promise<unknown>;

/** A lent client answers this property with whether its handler has returned. */
export const RETURNED = Symbol('returned');

/** The methods by which pg and Drizzle's drivers send a statement, or close the connection. */
const SENDING: PropertyKey[] = ['query', 'unsafe', 'savepoint', 'end'];

const RELEASE = /^release savepoint sp\d+$/;

/**
 * Calls `handler` with a view of `transaction`. Prisma refuses late queries by itself.
 *
 * @returns whether the transaction is a pg client, on which the handler has sent only plain statements.
 */
export async function lend<T>(transaction: T, handler: (transaction: T) => unknown): Promise<boolean> {
  const steps = new Steps();
  const guard = new Guard('the handler has returned or run out of time', steps);
  const members: Members = Object(transaction);
  try {
    await handler((isDrizzle(members) || isPg(members) ? guard.view(members) : transaction) as T);
    if (steps.areOpen) {
      // Only the late steps of Postgres.js may send further statements.
      if (!hasSavepoint(members)) guard.isRevoked = true;
      await steps.waitForLate(() => (transaction as Drizzle).execute(drizzleStatement('select 1', [])));
    }
    steps.requireFinished();
    return guard.isPlain && isPg(members);
  } catch (error) {
    steps.abandon();
    throw error;
  } finally {
    guard.isRevoked = true;
  }
}

/** Makes views of a connection that refuse statements once it has been revoked, and reports their use to `steps`. */
export class Guard {
  isRevoked = false;
  /** Whether all statements have passed through a view, and were plain. */
  isPlain = true;

  /** @param reason Tells the sender of a refused statement why the transaction has ended. */
  constructor(
    private readonly reason: string,
    private readonly steps?: Steps,
  ) {}

  /** A view of a pg client or a Drizzle transaction. */
  view(transaction: Members): object {
    if (!isDrizzle(transaction)) return this.client(transaction);
    const view = withClient(transaction, (client) => this.client(client));
    return hasSavepoint(transaction) ? view : this.withSteps(view as Drizzle);
  }

  /** A view of a driver's client. Postgres.js gives each step a client of its own. */
  client(client: object, owner?: Step): object {
    return new Proxy(client, {
      get: (target, name) => {
        if (name === RETURNED) return this.isRevoked;
        if (name === 'connection') this.isPlain = false;
        const member = (target as Members)[name];
        if (typeof member !== 'function' || !SENDING.includes(name)) return member;
        return (...values: unknown[]) => inStep(owner, () => this.call(member.bind(target), name, values));
      },
    });
  }

  private call(send: Send, name: PropertyKey, values: unknown[]): unknown {
    const callback = values.at(-1);
    const text = String(Object(values[0]).text ?? values[0]);
    if (this.isRevoked) {
      // With pg, an open step would take a refused RELEASE for the failure of the step that it awaits.
      // The statement is not needed, because the end of the transaction releases every savepoint.
      const isRelease = name === 'query' && RELEASE.test(text);
      if (isRelease && this.steps?.areAwaited) return Promise.resolve({ rows: [] });
      this.steps?.noteRefusal();
      return this.refuse(name, callback);
    }
    this.isPlain &&= isPlain(values[0]);
    if (name === 'savepoint' && typeof callback === 'function') {
      const start = (work: Work) => send(...values.slice(0, -1), work);
      const run = (step?: Step) => this.savepoint(start, callback as Work, step);
      return this.steps ? this.steps.track(run) : run();
    }
    this.steps?.noteStatement(text);
    return send(...values);
  }

  private refuse(name: PropertyKey, callback: unknown): unknown {
    const error = new Error(
      `the transaction has ended: ${this.reason}, so its database connection can no longer be used`,
    );
    // Drizzle calls a method of this result, so nothing would handle a rejected promise.
    if (name === 'unsafe') throw error;
    if (name !== 'query' || typeof callback !== 'function') return Promise.reject(error);
    return process.nextTick(callback, error);
  }

  /** Runs a step of Postgres.js, and hides its end from the driver once the connection has been revoked. */
  private savepoint(start: (work: Work) => Promise<unknown>, work: Work, step?: Step): Promise<unknown> {
    return new Promise((resolve, reject) => {
      start(async (client) => {
        try {
          const result = work(this.client(client, step));
          const value = await (Array.isArray(result) ? Promise.all(result) : result); // The driver accepts both.
          if (!this.isRevoked) return value;
          resolve(value);
        } catch (error) {
          if (!this.isRevoked) throw error;
          reject(error);
        }
        // The driver could send ROLLBACK TO in the transaction of another message, even for an error that `work` has caught.
        return new Promise(() => {});
      }).then(resolve, reject);
    });
  }

  /** Tracks the steps of Drizzle on pg, which sends their SAVEPOINT and RELEASE as ordinary statements. */
  private withSteps(transaction: Drizzle, owner?: Step): object {
    const nest = (receiver: unknown, work: Work) => {
      const start = (run: Work) => transaction.transaction.call(receiver, run);
      const { steps } = this;
      if (this.isRevoked || !steps) return start(work);
      return steps.track((step) =>
        start(async (inner) => {
          const view = withClient(inner as Members, (client) => ownedBy(step, client));
          const value = await work(this.withSteps(view as Drizzle, step));
          steps.noteSuccess(step); // The commit keeps its work even if RELEASE is refused.
          return value;
        }),
      );
    };
    function value(this: unknown, work: Work): Promise<unknown> {
      return inStep(owner, () => nest(this ?? transaction, work));
    }
    return Object.create(transaction, { transaction: { value, writable: true, configurable: true } });
  }
}

/** A view of a lent pg client, whose statements belong to `step`. */
function ownedBy(step: Step, client: object): object {
  const query: Send = (...values) => inStep(step, () => (client as { query: Send }).query(...values));
  return Object.create(client, { query: { value: query, writable: true, configurable: true } });
}

/** The pg client of a transaction, if that shows it. pg-native does not count, because it has no socket. */
export function clientOf(transaction: unknown): Client | undefined {
  const members = Object(transaction);
  const client = isDrizzle(members) ? members.session.client : members;
  return isPg(client) && client.connection?.stream ? client : undefined;
}

function isPg(value: Members): boolean {
  return typeof value.query === 'function' && typeof value.escapeLiteral === 'function';
}

function isDrizzle(value: Members): boolean {
  return typeof value.execute === 'function' && Boolean((value.session as Members | undefined)?.client);
}

/** Whether the driver of a Drizzle transaction runs the steps itself, as Postgres.js does. */
function hasSavepoint(transaction: Members): boolean {
  return 'savepoint' in Object(transaction.session).client;
}

/** A view of a Drizzle transaction. Its query builders and nested transactions all start from its session's client. */
export function withClient(transaction: Members, wrap: (client: object) => object): object {
  const original = transaction.session as { client: object };
  const session = { value: Object.create(original, { client: { value: wrap(original.client) } }) };
  const relational = () =>
    Object.fromEntries(
      Object.entries(transaction.query ?? {}).map(([table, builder]) => [
        table,
        Object.create(builder, { session }),
      ]),
    );
  return Object.create(transaction, { session, query: { get: relational } });
}
