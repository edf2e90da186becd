// A fault of the library's cleanup never replaces the handler's error. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, test } from 'node:test';
import { createNoopMeter, metrics, trace } from '@opentelemetry/api';
import pg from 'pg';
import { PoisonError } from 'postrider';
import { deliver } from 'postrider/testing';
import { handwritten } from './handwritten.mjs';
import { SteppedProcessor } from './stepped.mjs';

const { cases } = JSON.parse(readFileSync(new URL('../../../tests/cleanup.json', import.meta.url)));
const databaseUrl = process.env.DATABASE_URL;
const observer = new pg.Pool({ connectionString: databaseUrl, max: 1 });
after(() => observer.end());

const message = (/** @type {string} */ id) => ({ id, body: Buffer.alloc(0) });

/** The step that fails next, and what it throws. */
let armed;

function reach(step) {
  if (armed?.step !== step) return;
  const { thrown } = armed;
  armed = undefined;
  throw thrown;
}

const span = { setAttribute() {}, recordException() {}, setStatus() {}, end: () => reach('span') };
trace.setGlobalTracerProvider({ getTracer: () => ({ startActiveSpan: (...values) => values.at(-1)(span) }) });
const meter = Object.create(createNoopMeter(), {
  createHistogram: { value: () => ({ record: () => reach('metrics') }) },
});
metrics.setGlobalMeterProvider({ getMeter: () => meter });

const { query } = pg.Client.prototype;
pg.Client.prototype.query = function (...values) {
  const text = values[0].text ?? values[0];
  if (text.includes('postrider_guard')) reach('examination');
  if (text === 'rollback') reach('rollback');
  return query.apply(this, values);
};

/** Unlike the pool itself, this discards a connection after an error. */
const discarding = (pool) => ({
  async connect() {
    const client = await pool.connect();
    const { release } = client;
    return Object.assign(client, { release: () => release(client.getTransactionStatus() !== 'I') });
  },
});

const SOURCES = {
  'own pool': () => ({ databaseUrl }),
  'pg pool': (pool) => ({ database: handwritten(discarding(pool)) }),
};

for (const [source, options] of Object.entries(SOURCES)) {
  for (const thrown of [new Error('the cleanup is broken'), undefined]) {
    for (const { fault, error, calls, reason } of cases) {
      test(`${fault} throws ${thrown} after an error that is ${error} (${source})`, async (t) => {
        const pool = new pg.Pool({ connectionString: databaseUrl, max: 1 });
        const logger = { warn() {} };
        const processor = new SteppedProcessor(t.name, {
          ...options(pool),
          attempts: 1,
          logger,
        });
        t.after(() => Promise.all([processor.close(), pool.end()]));
        const fail = t.mock.fn(async () => {
          armed = { step: fault, thrown };
          throw error === 'poison' ? new PoisonError('a bad row') : 'a bad row';
        });
        assert.equal(await processor.process(message('fails'), fail), 'deferred');
        assert.deepEqual([fail.mock.callCount(), armed], [calls, undefined]);
        const stored = 'select reason, last_error from postrider.inbox_deferred where consumer = $1';
        assert.deepEqual((await observer.query(stored, [t.name])).rows, [
          { reason, last_error: 'a bad row' },
        ]);
        assert.equal(await processor.process(message('next'), async () => {}), 'process');
      });
    }
  }
}

test('deliver does not return an open transaction to the pool', async (t) => {
  const pool = new pg.Pool({ connectionString: databaseUrl, max: 1 });
  t.after(() => pool.end());
  pool.once('connect', (client) => {
    client.query = (...values) =>
      values[0] === 'rollback' ? Promise.reject(new Error('refused')) : query.apply(client, values);
  });
  const fail = () => Promise.reject(new Error('a bad row'));
  await assert.rejects(deliver(pool, t.name, message('E-1'), fail), { message: 'a bad row' });
  const { rows } = await pool.query('select pg_current_xact_id_if_assigned() as id');
  assert.deepEqual(rows, [{ id: null }]);
});
