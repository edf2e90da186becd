// Needs DATABASE_URL: a fresh database with the outbox and the inbox. Each test is rolled back.

import assert from 'node:assert/strict';
import { afterEach, beforeEach, test } from 'node:test';
import pg from 'pg';
import { emit, MismatchError } from 'postrider';
import { deliver, emitted, install, reset } from 'postrider/testing';

let db;
const write = (_, client) => client.query('insert into effect values (1)');
const effects = async () => (await db.query('select from effect')).rowCount;

beforeEach(async () => {
  db = new pg.Client(process.env.DATABASE_URL);
  await db.connect();
  await db.query('begin; drop schema postrider cascade; create table effect (id text)');
  await install(db);
});
afterEach(() => db.end());

test('emitted shows due times and cancellations', async () => {
  const due = new Date(Date.now() + 3_600_000);
  for (const n of [1, 2]) await db.query("select postrider.schedule('cart', '1', 'left', $1, $2)", [n, due]);
  const events = (await emitted(db)).map((event) => [event.payload, event.dueAt, event.cancelled]);
  assert.deepEqual(events, [
    [1, due, true],
    [2, due, false],
  ]);
});

test('a test message has the properties of the relay, and its handler passes its ids on', async () => {
  const event = { aggregateType: 'order', aggregateId: 1, eventType: 'placed', payload: {} };
  const id = await emit(db, { ...event, correlationId: 'C-1', occurredAt: new Date(1_700_000_000_900) });
  const [{ message }] = await emitted(db);
  assert.deepEqual([message.timestamp, message.appId], [1_700_000_000, 'postrider']);
  await deliver(db, 'worker', message, (_, client) => emit(client, event));
  const next = (await emitted(db))[1].message;
  assert.deepEqual([next.correlationId, next.headers.causation_id], ['C-1', id]);
});

test('a nested header is a warning in emit and an error in a test', async (t) => {
  const warn = t.mock.method(process, 'emitWarning', () => {});
  const placed = { aggregateType: 'order', aggregateId: 1, eventType: 'placed', payload: {} };
  await emit(db, { ...placed, headers: { postrider_dropped: [] } });
  const [event] = await emitted(db);
  event.message.headers.user = {};
  await assert.rejects(deliver(db, 'worker', event, write), /"user" is nested/);
  for (const headers of [{ user: { id: 1 } }, { CC: ['x'.repeat(2 ** 20)] }]) {
    await emit(db, { ...placed, headers });
    assert.match(warn.mock.calls.at(-1).arguments[0], /is nested.*message.flat_headers/);
  }
  assert.equal(warn.mock.callCount(), 2);
  await assert.rejects(emitted(db), /"user" is nested/);
});

test('an event has one effect until a reset', async () => {
  await emit(db, { aggregateType: 'order', aggregateId: 1, eventType: 'placed', payload: {} });
  const [event] = await emitted(db);
  assert.equal(await deliver(db, 'worker', event, write), 'process');
  assert.equal(await deliver(db, 'worker', event, write), 'duplicate');
  assert.equal(await effects(), 1);
  await db.query("select postrider.inbox_defer('worker', 'E-2', '', '{}', '1 day', 'failed')");
  await reset(db);
  assert.deepEqual(await emitted(db), []);
  assert.equal((await db.query('select from postrider.inbox_deferred')).rowCount, 0);
  assert.equal(await deliver(db, 'worker', event, write), 'process');
});

test('reset needs only the outbox or the inbox', async () => {
  for (const absent of ['inbox', 'outbox']) {
    await install(db);
    await db.query(`drop table postrider.${absent} cascade`);
    await reset(db);
  }
});

test('errors are thrown at once', async () => {
  const message = { id: 'E-1', body: Buffer.from('one') };
  const fail = (m, client) => write(m, client).then(() => client.query('select 1 / 0'));
  await assert.rejects(deliver(db, 'worker', message, fail), { code: '22012' });
  assert.equal(await effects(), 0);
  assert.equal(await deliver(db, 'worker', message, write), 'process');
  await assert.rejects(deliver(db, 'worker', { id: 'E-1', body: Buffer.from('two') }, write), MismatchError);
  await db.query('drop schema postrider cascade');
  await assert.rejects(deliver(db, 'worker', message, write), /call install/);
});

test('concurrent deliveries on one client do not share a transaction', async () => {
  const fail = (m, client) => write(m, client).then(() => Promise.reject(new Error('down')));
  const results = await Promise.allSettled(
    [write, fail, write].map((handler, id) =>
      deliver(db, 'worker', { id: `${id}`, body: Buffer.alloc(0) }, handler),
    ),
  );
  assert.deepEqual(
    results.map(({ value, reason }) => value ?? reason.message),
    ['process', 'down', 'process'],
  );
  assert.equal(await effects(), 2);
});
