/**
 * Gives each handler a connection that stops working when the handler has settled. Otherwise a promise that
 * outlives its handler, as after a failure in `Promise.all`, would write outside the transaction or in that of
 * another message.
 */

import { setImmediate } from 'node:timers/promises';
import type { Client } from 'pg';

type Members = Record<PropertyKey, unknown>;
type Executor = { execute(statement: string): Promise<unknown> };
type Work = (client: object) => unknown;

/** A handler's nested transactions of Postgres.js. */
interface Steps {
  open: Set<Promise<unknown>>;
  /** Counts the statements that were sent and the steps that have ended. */
  progress: number;
}

/** The longest wait for open steps. The handler may have given up one that polls for ever. */
const STEPS_LIMIT_MS = 1000;

/** A lent client answers this property with whether its handler has returned. */
export const RETURNED = Symbol('returned');

/** Calls `handler` with a view of `transaction`. Prisma refuses late queries by itself. */
export async function lend<T>(transaction: T, handler: (transaction: T) => unknown): Promise<void> {
  let returned = false;
  const steps: Steps = { open: new Set(), progress: 0 };
  const guard = (client: object) => guarded(client, () => returned, 'the handler has returned', steps);
  const members: Members = Object(transaction);
  try {
    if (isDrizzle(members)) await handler(withClient(members, guard) as T);
    else if (isPg(members)) await handler(guard(members) as T);
    else await handler(transaction);
    if (steps.open.size) await letStepsFinish(transaction as Executor, steps);
  } catch (error) {
    // The handler may have failed before it could await a step. Refusing that step must not end the process.
    for (const step of steps.open) step.catch(() => {});
    throw error;
  } finally {
    returned = true;
  }
}

/** Waits for the open steps until they wait for something other than the database. A commit would keep half of them. */
async function letStepsFinish(transaction: Executor, steps: Steps): Promise<void> {
  const end = performance.now() + STEPS_LIMIT_MS;
  let before: number;
  do {
    before = steps.progress;
    await transaction.execute('select 1').catch(() => {}); // An error also ends the library's next statement.
    await setImmediate();
  } while (steps.open.size && steps.progress > before && performance.now() < end);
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

/** The methods by which pg and Drizzle's drivers send a statement, or close the connection. */
const SENDING: PropertyKey[] = ['query', 'unsafe', 'savepoint', 'end'];

/** A view of `client` that refuses statements once `isReturned` holds. The error then states the `reason`. */
export function guarded(
  client: object,
  isReturned: () => boolean,
  reason: string,
  steps: Steps = { open: new Set(), progress: 0 },
): object {
  return new Proxy(client, {
    get(target, name) {
      if (name === RETURNED) return isReturned();
      const member = (target as Members)[name];
      if (typeof member !== 'function' || !SENDING.includes(name)) return member;
      return (...values: unknown[]) => {
        const callback = values.at(-1);
        if (!isReturned()) {
          steps.progress++;
          if (name !== 'savepoint' || typeof callback !== 'function') return member.apply(target, values);
          const start = (work: Work) => member.call(target, ...values.slice(0, -1), work);
          const work: Work = (inner) => (callback as Work)(guarded(inner, isReturned, reason, steps));
          const step = guardedSavepoint(start, work, isReturned).finally(() => {
            steps.open.delete(step);
            steps.progress++;
          });
          steps.open.add(step);
          return step;
        }
        const error = new Error(
          `the transaction has ended: ${reason}, so its database connection can no longer be used`,
        );
        // Drizzle calls a method of this result, so nothing would handle a rejected promise.
        if (name === 'unsafe') throw error;
        if (name !== 'query' || typeof callback !== 'function') return Promise.reject(error);
        return process.nextTick(callback, error);
      };
    },
  });
}

/** Runs a nested transaction of Postgres.js, and hides its end from the driver once `isReturned` holds. */
function guardedSavepoint(
  start: (work: Work) => Promise<unknown>,
  work: Work,
  isReturned: () => boolean,
): Promise<unknown> {
  return new Promise((resolve, reject) => {
    start(async (client) => {
      try {
        const result = work(client);
        const value = await (Array.isArray(result) ? Promise.all(result) : result); // The driver accepts both.
        if (!isReturned()) return value;
        resolve(value);
      } catch (error) {
        if (!isReturned()) throw error;
        reject(error);
      }
      // The driver could send ROLLBACK TO in the transaction of another message, even for an error that `work` has caught.
      return new Promise(() => {});
    }).then(resolve, reject);
  });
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
