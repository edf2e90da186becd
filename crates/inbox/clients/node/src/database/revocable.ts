/**
 * Gives each handler a connection that stops working when the handler has settled. Otherwise a promise that
 * outlives its handler, as after a failure in `Promise.all`, would write outside the transaction or in that of
 * another message.
 */

import { setImmediate, setTimeout as sleep } from 'node:timers/promises';
import type { Client } from 'pg';

type Members = Record<PropertyKey, unknown>;
type Drizzle = { execute(statement: string): Promise<unknown>; transaction(work: Work): Promise<unknown> };
type Work = (client: object) => unknown;

/** A nested transaction of Drizzle. */
interface Step {
  parent?: Step;
  result?: Promise<unknown>;
  /** A statement from outside has followed its savepoint, so its rollback would undo that too. */
  isOverlapped?: boolean;
  /** The rollback of another step may have undone a part of it. */
  isDamaged?: boolean;
}

/** The steps of one handler. */
interface Steps {
  open: Set<Step>;
  /** Whether the handler has returned while a step was open. */
  isLate?: boolean;
  failure?: Error;
}

/** The longest wait for open steps. The handler may have given up one that never ends. */
const STEPS_LIMIT_MS = 1000;
const PAUSE_MS = 1;

/** A lent client answers this property with whether its handler has returned. */
export const RETURNED = Symbol('returned');

/** Calls `handler` with a view of `transaction`. Prisma refuses late queries by itself. */
export async function lend<T>(transaction: T, handler: (transaction: T) => unknown): Promise<void> {
  let returned = false;
  const steps: Steps = { open: new Set() };
  const guard = (client: object) => guarded(client, () => returned, 'the handler has returned', steps);
  const members: Members = Object(transaction);
  const hasSavepoint = isDrizzle(members) && 'savepoint' in Object(members.session).client;
  try {
    if (hasSavepoint) await handler(withClient(members, guard) as T);
    else if (isDrizzle(members))
      await handler(withSteps(withClient(members, guard), steps, () => returned) as T);
    else if (isPg(members)) await handler(guard(members) as T);
    else await handler(transaction);
    // Only the late steps of Postgres.js may send further statements.
    if (!hasSavepoint) returned = true;
    if (steps.open.size) await letStepsFinish(transaction as Drizzle, steps);
    if (steps.open.size) fail(steps, 'did not finish');
    if (steps.failure) throw steps.failure;
  } catch (error) {
    // The handler may have failed before it could await a step. Refusing that step must not end the process.
    for (const step of steps.open) step.result?.catch(() => {});
    throw error;
  } finally {
    returned = true;
  }
}

async function letStepsFinish(transaction: Drizzle, steps: Steps): Promise<void> {
  steps.isLate = true;
  if ([...steps.open].some((step) => step.isDamaged)) fail(steps, 'overlapped one that was rolled back');
  const isUndecided = () => steps.open.size > 0 && !steps.failure;
  const end = performance.now() + STEPS_LIMIT_MS;
  while (isUndecided() && performance.now() < end) await sleep(PAUSE_MS);
  // The limit does not cut off a slow statement, or the one that follows it.
  for (let round = 0; round < 2 && isUndecided(); round++) {
    await transaction.execute('select 1').catch(() => {}); // An error also ends the library's next statement.
    await setImmediate();
  }
}

function fail(steps: Steps, what: string, options?: ErrorOptions): void {
  const text = `a nested transaction outlived its handler and ${what}: await it before the handler returns`;
  steps.failure ??= new Error(text, options);
}

function isWithin(step: Step | undefined, outer: Step): boolean {
  return step !== undefined && (step === outer || isWithin(step.parent, outer));
}

function track(steps: Steps, parent: Step | undefined, start: (step: Step) => Promise<unknown>) {
  const step: Step = { parent };
  step.result = start(step).then(
    (value) => {
      steps.open.delete(step);
      return value;
    },
    (error) => {
      if (steps.open.delete(step)) noteRollback(steps, step, error);
      throw error;
    },
  );
  steps.open.add(step);
  return step.result;
}

function noteRollback(steps: Steps, step: Step, cause: unknown): void {
  const undoesOthers = step.isOverlapped || [...steps.open].some((other) => isWithin(other, step));
  if (undoesOthers) for (const other of steps.open) other.isDamaged = true;
  // A late step may recover from the failure of a step inside it.
  const isContained = !undoesOthers && step.parent !== undefined && steps.open.has(step.parent);
  if (!steps.isLate || isContained) return;
  fail(steps, 'was rolled back', { cause });
  step.result?.catch(() => {}); // The attempt reports this error.
}

/** A view of a Drizzle transaction on pg, where a step sends its own SAVEPOINT and RELEASE as ordinary statements. */
function withSteps(transaction: object, steps: Steps, isReturned: () => boolean, parent?: Step): object {
  const nest = (work: Work) => {
    if (isReturned()) return (transaction as Drizzle).transaction(work);
    return track(steps, parent, (step) =>
      (transaction as Drizzle).transaction(async (inner) => {
        const value = await work(withSteps(inner, steps, isReturned, step));
        steps.open.delete(step); // The commit keeps its work even if RELEASE is refused.
        return value;
      }),
    );
  };
  return Object.create(transaction, { transaction: { value: nest, writable: true, configurable: true } });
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
  steps: Steps = { open: new Set() },
  sender?: Step,
): object {
  return new Proxy(client, {
    get(target, name) {
      if (name === RETURNED) return isReturned();
      const member = (target as Members)[name];
      if (typeof member !== 'function' || !SENDING.includes(name)) return member;
      return (...values: unknown[]) => {
        const callback = values.at(-1);
        if (!isReturned()) {
          for (const step of steps.open) step.isOverlapped ||= !isWithin(sender, step);
          if (name !== 'savepoint' || typeof callback !== 'function') return member.apply(target, values);
          const start = (work: Work) => member.call(target, ...values.slice(0, -1), work);
          return track(steps, sender, (step) => {
            const work: Work = (inner) => (callback as Work)(guarded(inner, isReturned, reason, steps, step));
            return guardedSavepoint(start, work, isReturned);
          });
        }
        if (steps.open.size) fail(steps, 'did not finish'); // The step might ignore the refusal.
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
