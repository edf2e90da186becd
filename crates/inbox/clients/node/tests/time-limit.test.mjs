// The time limit of a handler with pg. orms.mjs runs the same scenarios with the ORMs. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { Status } from 'postrider';
import { Job } from '../dist/handling/job.js';
import { Runner } from '../dist/handling/runner.js';
import { Health } from '../dist/telemetry/status.js';
import { handwritten } from './handwritten.mjs';
import { testTimeLimit } from './time-limit.mjs';

const databaseUrl = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString: databaseUrl, max: 12 });
after(() => pool.end());

const query = (tx, text) => tx.query(text, []);
const job = (/** @type {unknown} */ id) => new Job({ id: `${id}`, body: Buffer.alloc(0) });

/** @type {(t: import('node:test').TestContext, max: number) => pg.Pool} */
function newPool(t, max) {
  const own = new pg.Pool({ connectionString: databaseUrl, max });
  t.after(() => own.end());
  return own.on('connect', (client) => client.on('error', () => {}));
}

/** An adapter that shows neither its pool nor its connection. */
function opaque(/** @type {pg.Pool} */ own) {
  const run = handwritten({ connect: () => new Promise((resolve) => own.connect((_, it) => resolve(it))) });
  const hide = (client) => ({ query: (text, values) => client.query(text, values) });
  return (work) => run((client) => work(hide(client), hide(client)));
}

testTimeLimit('own pool', { pool, query, connect: () => ({ databaseUrl }) });
testTimeLimit('pg pool', { pool, query, connect: (t) => ({ database: handwritten(newPool(t, 1)) }) });
testTimeLimit('other driver', {
  pool,
  query,
  connect: (t) => ({ database: opaque(newPool(t, 2)) }),
  isOpaque: true,
});

/** The parts of a loop with two workers, without the broker. */
function open(t, handlerTimeoutMs, database = handwritten(pool)) {
  const runner = new Runner({ consumer: t.name }, database, { handlerTimeoutMs, logger: { warn() {} } }, 2);
  const status = new Status();
  runner.reporter.health = new Health(status);
  runner.reporter.health.clear('starting');
  const run = async (ids, handler) =>
    (await runner.attempt.run(ids.map(job), handler)).map(
      ([{ message }, { kind }]) => `${message.id} ${kind}`,
    );
  return { run, status };
}

async function until(/** @type {() => boolean} */ condition) {
  for (let tries = 0; !condition(); tries++) {
    assert.ok(tries < 3000, `still not true: ${condition}`);
    await sleep(20);
  }
}

test('the limit applies to each handler of a batch, and counts behind another', async (t) => {
  const { run } = open(t, 3000);
  const results = await Promise.all([
    open(t, 3000).run(['a', 'b', 'c', 'd'], () => sleep(900)),
    run(['e', 'f', 'g'], async ({ id }) => id === 'f' && new Promise(() => {})),
  ]);
  assert.deepEqual(results, [['a process', 'b process', 'c process', 'd process'], ['f timed_out']]);
});

test('a handler that blocks the event loop for too long has failed', async (t) => {
  const block = async () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 150);
  assert.deepEqual(await open(t, 100).run(['a'], block), ['a timed_out']);
});

test('a loop is not ready while too many calls are stuck', async (t) => {
  const [{ run, status }, { promise, resolve }] = [open(t, 100), Promise.withResolvers()];
  await Promise.all(Array.from({ length: 9 }, (_, id) => run([id], () => promise)));
  await sleep(500);
  assert.ok(status.ready);
  await run(['last'], () => promise);
  await until(() => status.reason === 'stuck');
  assert.match(status.detail, /^10 calls of the handler have not returned/);
  resolve();
  await until(() => status.ready);
});
