// Batches on the library's own connections. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import pg from 'pg';
import { Job } from '../dist/handling/job.js';
import { Runner } from '../dist/handling/runner.js';
import { open } from '../dist/processor.js';

/** Handles a, b and c in one transaction. Returns their results, and the ids that may not join another batch. */
async function runBatch(t, handler, signal) {
  const [source, pool] = open({ databaseUrl: process.env.DATABASE_URL });
  const runner = new Runner({ consumer: t.name }, source, { logger: { warn() {} }, signal });
  const jobs = ['a', 'b', 'c'].map((id) => new Job({ id, body: Buffer.alloc(0) }));
  const results = await runner.attempt.run(jobs, handler).finally(() => pool.close());
  return {
    results: results.map(([{ message }, { kind }]) => `${message.id} ${kind}`).join(', '),
    tried: jobs.flatMap(({ message, tried }) => (tried ? message.id : [])).join(', '),
  };
}

for (const [stepMs, checks] of [
  [0, 0],
  [60, 1],
  [100, 3],
]) {
  test(`plain handlers that take ${stepMs} ms are checked ${checks} times`, async (t) => {
    let now = 0;
    t.mock.method(performance, 'now', () => now);
    const query = t.mock.method(pg.Client.prototype, 'query');
    const { results } = await runBatch(t, async (_, client) => {
      await client.query({ text: '\n SELECT $1::text' }, ['rollback;']);
      now += stepMs;
    });
    assert.equal(results, 'a process, b process, c process');
    assert.equal(
      query.mock.calls.filter((call) => call.arguments[0] === 'move postrider_batch').length,
      checks,
    );
  });
}

const REPLACE = 'rollback and chain';

for (const [name, spoil] of Object.entries({
  'a statement': (client) => client.query(REPLACE),
  'a second statement': (client) => client.query(`select 1; ${REPLACE}`),
  'a custom query': (client) =>
    new Promise((resolve) => {
      const submit = (connection) => connection.query(REPLACE);
      client.query(Object.assign(new pg.Query('select 1', resolve), { submit }));
    }),
  'the original method': (client) => pg.Client.prototype.query.call(client, REPLACE),
})) {
  test(`a batch ends at a handler that replaces the transaction with ${name}`, async (t) => {
    const handler = t.mock.fn(async ({ id }, client) => id === 'b' && spoil(client));
    assert.deepEqual(await runBatch(t, handler), { results: 'b poison', tried: 'b' });
    assert.equal(handler.mock.callCount(), 2);
  });
}

for (const isAwaited of [true, false]) {
  test(`a batch ends at a handler that ignores an error (awaited: ${isAwaited})`, async (t) => {
    const handler = t.mock.fn(async ({ id }, client) => {
      const failing = id === 'b' && client.query('select 1 / 0').catch(() => {});
      if (isAwaited) await failing;
    });
    assert.deepEqual(await runBatch(t, handler), { results: '', tried: 'b' });
    assert.equal(handler.mock.callCount(), 2);
  });
}

for (const [last, expected] of [
  ['b', 'a process, b process, c process'],
  ['c', 'a duplicate, b duplicate, c duplicate'],
]) {
  test(`a shutdown during ${last} commits all claims with their work, or none`, async (t) => {
    const stop = new AbortController();
    await runBatch(t, async ({ id }) => id === last && stop.abort(), stop.signal);
    assert.equal((await runBatch(t, async () => {})).results, expected);
  });
}
