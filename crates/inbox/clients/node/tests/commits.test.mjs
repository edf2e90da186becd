// A message is acknowledged only after a real commit. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import pg from 'pg';
import { deliver } from 'postrider/testing';
import { handwritten } from './handwritten.mjs';
import { spoil, table, testSpoiledCommits } from './spoilers.mjs';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
// The question must not need a second connection.
const pool = new pg.Pool({ connectionString: databaseUrl, max: 1, allowExitOnIdle: true });
after(() => pool.end());

const adapter = handwritten(pool);
const message = { id: 'E-1', body: Buffer.alloc(0) };
const succeed = async () => {};
const fail = () => Promise.reject(new Error('down'));

function open(t, database, options = {}) {
  const processor = new SteppedProcessor(t.name, {
    database,
    attempts: 1,
    logger: { warn() {} },
    ...options,
  });
  t.after(() => processor.close());
  return processor;
}

/** An adapter on which the library's statements fail if `refusal` returns an error for their text. */
const refusing = (refusal) => (work) =>
  adapter((client) => {
    const query = (text, values) => {
      const error = refusal(text);
      return error ? Promise.reject(error) : client.query(text, values);
    };
    return work(client, { query });
  });

testSpoiledCommits('own pool', { pg, SteppedProcessor, pool }, { databaseUrl });
testSpoiledCommits('handwritten', { pg, SteppedProcessor, pool }, { database: adapter });

for (const { name, statements } of table.spoilers) {
  test(`deliver reports ${name} before the commit`, async (t) => {
    spoil(t, pg, 'inbox_claim_guarded(', statements);
    await assert.rejects(deliver(pool, t.name, message, succeed), /instead of committing/);
  });
}

for (const code of ['42501', '22P02', '57014']) {
  for (const [statements, calls] of [
    [[], 1],
    [['select 1 / 0'], 2],
  ]) {
    test(`the next claim decides if the question fails with ${code} (${calls} calls)`, async (t) => {
      const error = Object.assign(new Error('refused'), { code, severity: 'ERROR' });
      const database = refusing((text) => text.includes('pg_xact_status') && error);
      const handler = t.mock.fn(succeed);
      spoil(t, pg, 'inbox_claim_guarded(', statements);
      assert.equal(await open(t, database).process(message, handler), 'duplicate');
      assert.equal(handler.mock.callCount(), calls);
    });
  }
}

test('an adapter cannot hide the error of a handler or of the store', async (t) => {
  const errors = [new Error('refused')];
  const failing = refusing((text) => text.includes('inbox_defer(') && errors.pop());
  const swallowing = (work) => failing(work).catch(() => {});
  assert.equal(await open(t, swallowing).process(message, fail), 'deferred');
  assert.deepEqual(errors, []);
});

test('an adapter must call the work and wait for it', async (t) => {
  const silent = { query: () => new Promise(() => {}) };
  for (const database of [succeed, async (work) => void work(silent, silent)]) {
    await assert.rejects(deliver(database, t.name, message, assert.fail), /has not waited for its work/);
  }
});

test('the last run counts if an adapter repeats the transaction', async (t) => {
  spoil(t, pg, 'inbox_claim_guarded(', ['rollback']);
  const twice = (work) => adapter(work).then(() => adapter(work));
  assert.equal(await open(t, twice).process(message, succeed), 'process');
  assert.equal(await open(t, adapter).process(message, assert.fail), 'duplicate');
});

test('a duplicate of a claim in the same transaction proves nothing', async (t) => {
  spoil(t, pg, 'inbox_claim_guarded(', ['rollback']);
  const twice = (work) => adapter((client) => work(client, client).then(() => work(client, client)));
  await assert.rejects(deliver(twice, t.name, message, succeed), /instead of committing/);
});

test('a mock that answers without a ticket is not asked', async (t) => {
  const sql = { query: async () => ({ rows: [{ verdict: 'process' }] }) };
  assert.equal(await open(t, (work) => work({}, sql)).process(message, succeed), 'process');
});

test('a generator function is not taken for a finished handler', async (t) => {
  function* blocking() {
    yield;
  }
  async function* asynchronous() {
    yield;
  }
  for (const [index, handler] of [blocking, asynchronous, async () => asynchronous()].entries()) {
    const processed = open(t, adapter).processOrFail({ ...message, id: `${index}` }, handler);
    await assert.rejects(processed, /returned a generator/);
    await assert.rejects(
      deliver(pool, t.name, message, handler),
      /^TypeError: the handler returned a generator/,
    );
  }
});
