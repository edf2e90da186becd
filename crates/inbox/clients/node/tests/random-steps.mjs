// Runs seeded random handlers that combine Drizzle's nested transactions ("steps") with their own writes. Like
// nested.mjs, it runs in the project of Drizzle's example. SEEDS sets the number of handlers for each driver.

import assert from 'node:assert/strict';
import { createHash, randomUUID } from 'node:crypto';
import { describe, it } from 'node:test';
import { setImmediate, setTimeout as sleep } from 'node:timers/promises';
import { drizzle as onPg } from 'drizzle-orm/node-postgres';
import { drizzle as onPostgresJs } from 'drizzle-orm/postgres-js';
import { withDrizzle } from 'postrider';
import { SteppedProcessor } from './stepped.mjs';

const url = process.env.DATABASE_URL;
const SEEDS = Number(process.env.SEEDS ?? 200);
/** Each lane has one connection, so that a late statement would reach the next message. */
const LANES = 4;
const DRIVERS = {
  pg: () => onPg({ connection: { connectionString: url, max: 1 } }),
  'Postgres.js': () => onPostgresJs({ connection: { url, max: 1, fetch_types: false } }),
};

/** Returns a function that picks one of its arguments. */
function picker(seed) {
  let count = 0;
  return (...choices) => {
    const hash = createHash('sha256').update(`${seed} ${count++}`).digest();
    return choices[hash.readUInt32BE() % choices.length];
  };
}

/** The actions of a handler, or of a step at `depth`. */
function plan(pick, depth = 0) {
  const actions = Array.from({ length: pick(1, 2, 3, 4) }, () => {
    const kind = pick('write', 'write', 'pause', 'query', ...Array(Math.max(0, 4 - 3 * depth)).fill('step'));
    if (kind !== 'step') return { kind, ms: pick(0, 2, 10) };
    return {
      kind,
      wait: pick('awaited', 'awaited', 'abandoned', 'time limit'),
      ms: pick(0, 2, 10),
      actions: plan(pick, depth + 1),
      end: pick(...Array(12).fill('return'), ...Array(5).fill('throw'), 'SQL error', 'SQL error', 'hang'),
    };
  });
  return depth === 0 ? [...actions, { kind: 'write' }] : actions;
}

/** A handler or a step, with what it has done. */
class Scope {
  rows = [];
  steps = [];
  /** `running`, `returned` or `failed`. */
  state = 'running';
  /** Whether its parent is waiting for its end, or has done so. */
  isAwaited = false;
  /** Whether the promise of its nested transaction has been rejected. */
  isRejected = false;

  async run(tx, actions, end = 'return') {
    try {
      for (const action of actions) await this.perform(tx, action);
      if (end === 'throw') throw new Error('the step failed');
      if (end === 'SQL error') await tx.execute('select 1 / 0');
      if (end === 'hang') await sleep(1500);
      this.state = 'returned';
    } catch (error) {
      this.state = 'failed';
      throw error;
    }
  }

  async perform(tx, { kind, ms, wait, actions, end }) {
    if (kind === 'pause') return sleep(ms);
    if (kind === 'query') return tx.execute(`select pg_sleep(${ms / 1000})`);
    if (kind === 'write') {
      this.rows.push(randomUUID());
      return tx.execute(`insert into written values ('${this.rows.at(-1)}')`);
    }
    const step = Object.assign(new Scope(), { isAwaited: wait === 'awaited' });
    this.steps.push(step);
    const noteRejection = (error) => {
      step.isRejected = true;
      // Another step's SQL error can make RELEASE fail. If the library refuses RELEASE, it keeps the work.
      if (!/the handler has returned/.test(error.cause ?? error)) step.state = 'failed';
    };
    const settled = tx.transaction((inner) => step.run(inner, actions, end)).catch(noteRejection);
    if (wait === 'awaited') await settled;
    if (wait === 'time limit') await Promise.race([settled, sleep(ms)]);
  }

  /** All steps inside it, at any depth. */
  get nested() {
    return this.steps.flatMap((step) => [step, ...step.nested]);
  }

  /** The rows that a commit must keep. */
  get expected() {
    return [...this.rows, ...this.steps.flatMap((step) => (step.state === 'failed' ? [] : step.expected))];
  }
}

/** Runs one handler, checks the result, and returns which case it was. */
async function check(db, processor, actions) {
  const handler = new Scope();
  let [late, failedEarly] = [[], false];
  const error = await processor
    .processOrFail({ id: randomUUID(), body: Buffer.alloc(0) }, async (_, tx) => {
      await handler.run(tx, actions);
      await setImmediate(); // No step is then about to settle, so the library sees the same steps as late.
      late = handler.nested.filter((step) => step.state !== 'returned' && !step.isRejected);
      failedEarly = handler.nested.some((step) => step.isRejected);
    })
    .then(
      () => undefined,
      (reason) => reason,
    );
  const result = await db.execute('delete from written returning id');
  const written = (result.rows ?? result).map(({ id }) => id).sort();
  const isOrderly = handler.nested.every((step) => step.isAwaited);
  if (error) {
    assert.deepEqual(written, []);
    assert.ok(!isOrderly, error);
    if (handler.state === 'returned' && !failedEarly && late.length > 0)
      assert.match(error.message, /await it/);
    return 'failed';
  }
  for (const step of late) assert.notEqual(step.state, 'running');
  // A step that was abandoned inside a failed one can still write after that rollback.
  const failed = handler.nested.filter((step) => step.state === 'failed');
  const orphans = failed.flatMap((step) => step.nested.filter((inner) => !inner.isAwaited));
  const leftovers = orphans.flatMap((step) => [step, ...step.nested]).flatMap((step) => step.rows);
  assert.deepEqual(
    written.filter((row) => !leftovers.includes(row)),
    handler.expected.sort(),
  );
  return late.length > 0 ? 'late' : 'in time';
}

describe('random handlers', { concurrency: true, timeout: 600_000 }, () => {
  for (const [driver, connect] of Object.entries(DRIVERS)) {
    it(`a step never leaves a part of a message's work with ${driver}`, async (t) => {
      const cases = {};
      const runLane = async (_, lane) => {
        const db = connect();
        t.after(() => db.$client.end());
        await db.execute('create temporary table written (id text)');
        const options = { database: withDrizzle(db), attempts: 1, logger: { warn() {} } };
        const processor = new SteppedProcessor('random', options);
        for (let seed = lane; seed < SEEDS; seed += LANES) {
          const actions = plan(picker(seed));
          const name = await check(db, processor, actions).catch((cause) => {
            throw new Error(`seed ${seed}: ${cause.message}\n${JSON.stringify(actions)}`, { cause });
          });
          cases[name] = (cases[name] ?? 0) + 1;
        }
      };
      await Promise.all(Array.from({ length: LANES }, runLane));
      t.diagnostic(JSON.stringify(cases));
      assert.ok(cases.failed && cases['in time'] && (cases.late || driver === 'pg'));
    });
  }
});
