// Runs the table of commits, which all libraries share. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import pg from 'pg';
import { begin, PoisonError } from 'postrider';
import { meaningOf, QUESTION, withTicket } from '../dist/database/proof.js';
import { onPrimary } from '../dist/database/routing.js';
import { LimitError } from '../dist/deadlines/watch.js';
import { Job } from '../dist/handling/job.js';
import { Runner } from '../dist/handling/runner.js';
import { TransactionRecord } from '../dist/handling/transaction.js';
import { handwritten } from './handwritten.mjs';
import { spoil, table } from './spoilers.mjs';

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, allowExitOnIdle: true });
after(() => pool.end());

const ERRORS = {
  ordinary: new Error('down'),
  poison: new PoisonError('no such order'),
  timeout: new LimitError({ handlerMs: 60_000 }),
  conflict: Object.assign(new Error('deadlock'), { code: '40P01', severity: 'ERROR' }),
};
const job = (id) => new Job({ id, body: Buffer.alloc(0) });

/** Handles the messages in one transaction, and returns their results. */
async function runBatch(t, ids, handler) {
  const runner = new Runner({ consumer: t.name }, handwritten(pool), { logger: { warn() {} } });
  const results = await runner.attempt.run(ids.map(job), handler);
  return results.map(([{ message }, { kind }]) => `${message.id} ${kind}`);
}

test('the statements are those of all libraries', () => {
  assert.deepEqual([withTicket('QUERY'), QUESTION], [table.ticket, table.question]);
});

test('queries are marked for the primary', () => {
  for (const { statement, sent } of table.routing) assert.equal(onPrimary(statement), sent);
});

test('the queries of a lease are marked too', async (t) => {
  const query = t.mock.method(pool, 'query');
  await (await begin(pool, t.name, job('E-1').message)).complete(pool);
  const comments = query.mock.calls.map((call) => call.arguments[0].split(' select')[0]);
  assert.deepEqual(comments, Array(2).fill('/*NO LOAD BALANCE*/'));
});

for (const { answer, expect } of table.answers) {
  test(`the answer ${answer} means ${expect}`, () => assert.equal(meaningOf(answer ?? ''), expect));
}

for (const { name, handlers, error, state, counts } of table.batches) {
  test(name, () => {
    const record = Object.assign(new TransactionRecord(), { handlers });
    record.fail(job('E-1'), ERRORS[error], state);
    assert.equal(record.failureCounts, counts);
  });
}

test('a failure counts behind a duplicate, but not behind a handler', async (t) => {
  const handler = async ({ id }) => {
    if (id === 'b') throw ERRORS.poison;
  };
  assert.deepEqual(await runBatch(t, ['a', 'b'], handler), []);
  assert.deepEqual(await runBatch(t, ['a'], handler), ['a process']);
  assert.deepEqual(await runBatch(t, ['a', 'b'], handler), ['b poison']);
});

test('a commit that was a rollback splits a batch', async (t) => {
  await runBatch(t, ['a'], async () => {});
  spoil(t, pg, 'inbox_claim_guarded(', ['select 1 / 0']);
  assert.deepEqual(await runBatch(t, ['a', 'b'], async () => {}), []);
  assert.deepEqual(await runBatch(t, ['a', 'b'], async () => {}), ['a duplicate', 'b process']);
});
