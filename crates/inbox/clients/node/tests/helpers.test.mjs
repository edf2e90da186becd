// Needs DATABASE_URL: a fresh database with the outbox and the inbox.

import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { once } from 'node:events';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, ROOT_CONTEXT, SpanKind, SpanStatusCode, trace } from '@opentelemetry/api';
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
  Status,
  schedule,
} from 'postrider';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
const message = { id: 'E-1', body: Buffer.from('one') };
const changed = { id: 'E-1', body: Buffer.from('two') };
const placed = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} };
const unused = { query: () => assert.fail('a statement was sent') };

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
  await db.query('begin');
  const id = await emit(db, { aggregateType: 'o', aggregateId: 1, eventType: 'due', payload: {}, dueAt });
  await db.query('commit');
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
  const processor = new SteppedProcessor('traced', { databaseUrl });
  t.after(() => processor.close());
  let seen;
  await processor.process({ ...message, headers: rows[0] }, async () => {
    seen = trace.getActiveSpan()?.spanContext().traceId;
  });
  assert.equal(seen, span.traceId);
});

test('a failure is logged and traced with its type, stack and cause', async (t) => {
  const spans = [];
  const startActiveSpan = (name, options, _, call) => {
    const span = { name, ...options, end() {} };
    spans.push(span);
    span.setAttribute = (key, value) => Object.assign(span.attributes, { [key]: value });
    span.recordException = (exception) => Object.assign(span, { exception });
    span.setStatus = (status) => Object.assign(span, { status });
    return call(span);
  };
  trace.setGlobalTracerProvider({ getTracer: () => ({ startActiveSpan }) });
  t.after(() => trace.disable());
  class CardError extends Error {}
  const lines = [];
  const logger = { warn: (line) => lines.push(line) };
  const processor = new SteppedProcessor('spans', { databaseUrl, queue: 'payments', logger });
  t.after(() => processor.close());
  const headers = { aggregate_type: 'order', aggregate_id: '42' };
  const sent = { ...message, headers, correlationId: 'C-1', routingKey: 'order.placed' };
  async function chargeCard() {
    throw new CardError('declined', { cause: new RangeError('amount') });
  }
  assert.equal(await processor.process(sent, chargeCard), 'deferred');
  const stack = /at chargeCard .*Caused by: RangeError: amount/s;
  assert.match(lines[0], /^E-1: failed, deferred: CardError: declined: amount \(aggregate order\/42\)/);
  assert.match(lines[0], stack);
  const [{ name, kind, root, status, exception, attributes }] = spans;
  assert.deepEqual([name, kind, root], ['process payments', SpanKind.CONSUMER, true]);
  assert.equal(status.code, SpanStatusCode.ERROR);
  assert.match(exception.stack, stack);
  assert.deepEqual(attributes, {
    'messaging.system': 'rabbitmq',
    'messaging.operation.type': 'process',
    'messaging.operation.name': 'process',
    'messaging.destination.name': 'payments',
    'messaging.consumer.group.name': 'spans',
    'messaging.message.id': 'E-1',
    'messaging.message.conversation_id': 'C-1',
    'messaging.message.body.size': 3,
    'messaging.rabbitmq.destination.routing_key': 'order.placed',
    'error.type': 'CardError',
  });
});

test('events inherit the ids of their own handler only', async (t) => {
  const db = await connect(t);
  await db.query('begin');
  const event = (aggregateId, fields) => ({ ...placed, aggregateType: 'caused', aggregateId, ...fields });
  const [late, done] = [[], new EventTarget()];
  const handler = async ({ id }, client) => {
    await sleep(20);
    await emit(client, event(`${id} emit`));
    await schedule(client, event(`${id} timer`, { delayMs: 1000, causationId: null }));
    await emit(client, event(`${id} own`, { correlationId: 'own' }));
    late.push(once(done, 'done').then(() => emit(db, event(`${id} late`))));
  };
  const process = async (fields) => {
    const processor = new SteppedProcessor('causes', { databaseUrl });
    await processor.process({ ...message, ...fields }, handler).finally(() => processor.close());
  };
  await Promise.all([process({ id: 'a', correlationId: 'A' }), process({ id: 'b' })]);
  done.dispatchEvent(new Event('done'));
  await Promise.all(late);
  const { rows } =
    await db.query(`select format('%s:%s,%s', aggregate_id, correlation_id, causation_id) as ids
    from postrider.outbox where aggregate_type = 'caused' order by 1`);
  assert.equal(
    rows.map((row) => row.ids).join(' | '),
    'a emit:A,a | a late:, | a own:own,a | a timer:A, | b emit:,b | b late:, | b own:own,b | b timer:,',
  );
});

test('what the relay would quarantine is refused before any statement', async () => {
  for (const [fields, expected] of [
    [{ headers: { BCC: 'q' } }, /route copies/],
    [{ headers: { ['é'.repeat(128)]: 1 } }, /255 bytes/],
    [{ headers: { a: 'x'.repeat(2 ** 20) } }, /1 MiB/],
    [{ headers: [] }, /an object as headers/],
    [{ dueAt: 5000 }, /delayMs for a duration, got Number/],
    [{ dueAt: new Date(Number.NaN) }, /a valid Date as dueAt/],
    [{ dueAt: new Date(), delayMs: 1 }, /cannot be combined/],
    [{ delayMs: '1 hour' }, /number of milliseconds/],
  ]) {
    await assert.rejects(emit(unused, { ...placed, ...fields }), expected);
    await assert.rejects(
      schedule(unused, { ...placed, ...(fields.headers && { delayMs: 1 }), ...fields }),
      expected,
    );
  }
});

test('an aggregate id needs a text of its own', async (t) => {
  class Hidden {
    #id = 7;
    text = () => `id-${this.#id}`;
  }
  for (const id of [
    {},
    new Hidden(),
    new Map(),
    new ArrayBuffer(1),
    Promise.resolve(1),
    () => 1,
    undefined,
  ]) {
    await assert.rejects(emit(unused, { ...placed, aggregateId: id }), /a bigint as aggregateId/);
    await assert.rejects(cancelTimer(unused, 'o', id, 'timer'), /a bigint as aggregateId/);
  }
  const db = await connect(t);
  await db.query('begin');
  const named = Object.assign(new Hidden(), { toString: new Hidden().text });
  for (const [aggregateId, text] of [
    [named, 'id-7'],
    [{ shop: 1 }, '{"shop":1}'],
    [2n ** 64n, '18446744073709551616'],
  ]) {
    const id = await emit(db, { ...placed, aggregateId });
    const { rows } = await db.query('select aggregate_id from postrider.outbox where id = $1', [id]);
    assert.deepEqual(rows, [{ aggregate_id: text }]);
  }
});

test('a payload keeps big integers, and a delay uses the clock of the database', async (t) => {
  const db = await connect(t);
  await db.query('begin');
  const payload = { cents: -(2n ** 64n), at: new Date(0) };
  const id = await schedule(db, { ...placed, payload, delayMs: 720 * 3_600_000 + 1500 });
  const query = `select payload::text, due_at - interval '720:00:01.5' between now() and clock_timestamp() as due
    from postrider.outbox where id = $1`;
  assert.deepEqual((await db.query(query, [id])).rows, [
    { payload: '{"cents":-18446744073709551616,"at":"1970-01-01T00:00:00.000Z"}', due: true },
  ]);
});

test('every helper that writes is refused outside a transaction', async (t) => {
  const pool = new pg.Pool({ connectionString: databaseUrl });
  t.after(() => pool.end());
  for (const db of [await connect(t), pool]) {
    for (const call of [
      () => emit(db, placed),
      () => schedule(db, { ...placed, delayMs: 1000 }),
      () => cancel(db, 'E-1'),
      () => cancelTimer(db, 'o', 1, 'placed'),
    ]) {
      await assert.rejects(call, /must commit with your other writes: call it in a transaction/);
    }
  }
});

test("a handler's transaction is refused after its end", async (t) => {
  const processor = new SteppedProcessor('ended', { databaseUrl });
  t.after(() => processor.close());
  const expectRefusals = async (client) => {
    for (const call of [
      () => claim(client, 'c', message),
      () => emit(client, placed),
      () => schedule(client, { ...placed, delayMs: 1 }),
      () => cancel(client, 'E-1'),
      () => cancelTimer(client, 'o', 1, 'timer'),
    ]) {
      await assert.rejects(call, /^Error: the transaction has ended/);
    }
  };
  let kept;
  await processor.process(message, async (_, client) => {
    kept = client;
  });
  await expectRefusals(kept);
  const rollBack = (_, client) => client.query('rollback').then(() => emit(client, placed));
  await assert.rejects(
    processor.processOrFail({ ...message, id: 'E-2' }, rollBack),
    /the transaction has ended/,
  );
});

test('the status names the problem', async () => {
  const [status, stop, seen] = [new Status(), new AbortController(), []];
  const warn = () => setImmediate(() => stop.abort(seen.push({ ...status })));
  const absent = Object.assign(new URL(databaseUrl), { pathname: '/absent' }).href;
  const options = { queue: 'q', amqpUrl: 'amqp://127.0.0.1:0', databaseUrl: absent };
  assert.equal(status.reason, 'starting');
  await consume('c', assert.fail, { ...options, status, signal: stop.signal, logger: { warn } });
  assert.deepEqual(seen, [{ ready: false, reason: 'database', detail: 'database "absent" does not exist' }]);
  assert.equal(status.reason, 'stopped');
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
  for (const bad of [
    { queue: '' },
    { amqpUrl: undefined },
    { prefetch: 0 },
    { attempts: Number.NaN },
    { handlerTimeoutMs: 0 },
    { handlerTimeoutMs: Infinity },
    { retryForMs: 0 },
    { retryForMs: '1' },
    { status: {} },
    { partitions: 0 },
    { partitions: 1.5 },
  ]) {
    await assert.rejects(consume('c', assert.fail, { ...good, ...bad }), TypeError);
  }
});
