// Needs DATABASE_URL: a fresh database with the outbox and the inbox.

import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { test } from 'node:test';
import { context, ROOT_CONTEXT, trace } from '@opentelemetry/api';
import pg from 'pg';
import {
  begin,
  cancel,
  cancelTimer,
  claim,
  consume,
  EarlyError,
  emit,
  MismatchError,
  Processor,
  schedule,
} from 'postrider';

const databaseUrl = process.env.DATABASE_URL;
const message = { id: 'E-1', body: Buffer.from('one') };
const changed = { id: 'E-1', body: Buffer.from('two') };

async function connect(t) {
  const client = new pg.Client(databaseUrl);
  await client.connect();
  t.after(() => client.end());
  return client;
}

test('emit joins the transaction', async (t) => {
  const db = await connect(t);
  await db.query('begin');
  const fields = { payload: [5], headers: { tenant: 'acme' } };
  const id = await emit(db, {
    aggregateType: 'order',
    aggregateId: 42,
    eventType: 'placed',
    aggregateSeq: 7n,
    ...fields,
  });
  const query = 'select aggregate_id, payload, headers, aggregate_seq from postrider.outbox where id = $1';
  assert.deepEqual((await db.query(query, [id])).rows, [
    { aggregate_id: '42', aggregate_seq: '7', ...fields },
  ]);
  await db.query('rollback');
  assert.equal((await db.query(query, [id])).rowCount, 0);
});

test('emit takes a due time and can be cancelled', async (t) => {
  const db = await connect(t);
  const dueAt = new Date('2100-01-01T00:00:00Z');
  const id = await emit(db, { aggregateType: 'o', aggregateId: 1, eventType: 'due', payload: {}, dueAt });
  const { rows } = await db.query('select due_at from postrider.outbox where id = $1', [id]);
  assert.deepEqual(rows, [{ due_at: dueAt }]);
  await db.query('begin');
  await cancel(db, id);
  assert.ok((await db.query('select pg_current_xact_id_if_assigned() as id')).rows[0].id);
});

test('a timer is replaced and cancelled by name', async (t) => {
  const db = await connect(t);
  await db.query('begin');
  const dueAt = new Date('2100-01-01T00:00:00Z');
  const event = { aggregateType: 'cart', aggregateId: 42, eventType: 'idle', payload: {}, dueAt };
  const ids = [await schedule(db, event), await schedule(db, { ...event, eventType: 'other', name: 'idle' })];
  const query = 'select outbox_id from postrider.cancellation where outbox_id = any ($1) order by number';
  const cancelled = async () => (await db.query(query, [ids])).rows.map((row) => row.outbox_id);
  assert.deepEqual(await cancelled(), [ids[0]]);
  await cancelTimer(db, 'cart', 42, 'idle');
  assert.deepEqual(await cancelled(), ids);
});

test('the trace goes from emit to the handler', async (t) => {
  // An application's SDK installs such a context manager.
  const storage = new AsyncLocalStorage();
  context.setGlobalContextManager({
    active: () => storage.getStore() ?? ROOT_CONTEXT,
    with: (active, call, self, ...values) => storage.run(active, () => call.apply(self, values)),
  });
  const db = await connect(t);
  await db.query('begin');
  const span = { traceId: '7'.repeat(32), spanId: '8'.repeat(16), traceFlags: 1 };
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'traced', payload: {} };
  const id = await context.with(trace.setSpanContext(ROOT_CONTEXT, span), () => emit(db, event));
  const { rows } = await db.query('select traceparent from postrider.outbox where id = $1', [id]);
  const processor = new Processor('traced', { databaseUrl });
  t.after(() => processor.close());
  let seen;
  await processor.process({ ...message, headers: rows[0] }, async () => {
    seen = trace.getActiveSpan()?.spanContext().traceId;
  });
  assert.equal(seen, span.traceId);
});

test('claim', async (t) => {
  const db = await connect(t);
  await assert.rejects(claim(db, 'c', message), /must commit with/);
  await assert.rejects(
    claim(new pg.Pool({ connectionString: databaseUrl }), 'c', message),
    /must commit with/,
  );
  await db.query('begin');
  assert.equal(await claim(db, 'c', message), true);
  assert.equal(await claim(db, 'c', message), false);
  assert.equal(await claim(db, { consumer: 'c', source: 'other' }, message), true);
  await assert.rejects(claim(db, 'c', changed), MismatchError);
  const second = { ...message, id: '2', headers: { aggregate_type: 'a', aggregate_id: 1, aggregate_seq: 2 } };
  await assert.rejects(
    claim(db, { consumer: 'c', checkSequence: true, startAtOne: true }, second),
    EarlyError,
  );
});

test('two phases', async (t) => {
  const db = await connect(t);
  const lease = (of = message) => begin(db, { consumer: 'mailer', source: 'shop' }, of);
  const first = await lease();
  assert.deepEqual([first.verdict, (await lease()).verdict], ['process', 'in_progress']);
  await first.extend(db, 1);
  await db.query('select pg_sleep(0.002)');
  const second = await lease();
  assert.equal(second.verdict, 'reconcile');
  await assert.rejects(first.complete(db), { code: 'PR002' });
  await second.fail(db, '\0 \udcff');
  await (await lease()).complete(db, 'sent');
  assert.equal((await lease()).verdict, 'duplicate');
  await assert.rejects(lease(changed), MismatchError);
  await db.query('begin');
  await assert.rejects(lease(), /must be committed/);
});

test('bad settings fail at once', async () => {
  const good = { queue: 'q', databaseUrl, amqpUrl: 'amqp://127.0.0.1:0' };
  await assert.rejects(consume('', assert.fail, good), TypeError);
  for (const bad of [{ queue: '' }, { amqpUrl: undefined }, { prefetch: 0 }, { attempts: Number.NaN }]) {
    await assert.rejects(consume('c', assert.fail, { ...good, ...bad }), TypeError);
  }
});
