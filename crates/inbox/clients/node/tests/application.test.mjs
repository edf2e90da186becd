// The library beside an application's code, logs and traces. Needs DATABASE_URL with the outbox and the inbox.

import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { after, test } from 'node:test';
import { inspect } from 'node:util';
import { context, createContextKey, ROOT_CONTEXT } from '@opentelemetry/api';
import pg from 'pg';
import { emit, PoisonError } from 'postrider';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString: databaseUrl, allowExitOnIdle: true });
after(() => pool.end());

const message = (/** @type {unknown} */ id) => ({
  id: `${id}`,
  body: Buffer.from('s3cret'),
  headers: { card: 's3cret' },
});
const thrower = (/** @type {unknown} */ value) => () => {
  throw value;
};

/** @type {(t: import('node:test').TestContext, options?: object) => SteppedProcessor} */
function open(t, options = {}) {
  const processor = new SteppedProcessor(t.name, {
    databaseUrl,
    attempts: 1,
    logger: { warn() {} },
    ...options,
  });
  t.after(() => processor.close());
  return processor;
}

/** @type {(t: import('node:test').TestContext) => Promise<unknown>} */
const makeDue = (t) =>
  pool.query('select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = $1', [
    t.name,
  ]);

/** @returns {unknown[]} */
function unusualValues() {
  const { proxy, revoke } = Proxy.revocable({}, {});
  revoke();
  const cyclic = new Error('cyclic');
  cyclic.cause = cyclic;
  const getters = ['message', 'name', 'stack', 'cause', 'code'].map((name) =>
    Object.defineProperty(new Error('getter'), name, { get: thrower(proxy) }),
  );
  return [
    ...[undefined, null, 0n, Symbol('s'), Object.create(null), proxy, cyclic, ...getters],
    { [inspect.custom]: thrower(1) },
    Object.assign(new Error(), { message: Symbol('m'), stack: 7 }),
    new Error('wrapped', { cause: proxy }),
    AbortSignal.abort().reason,
    Object.freeze(new PoisonError('frozen')),
  ];
}

test('whatever a handler throws is a failure of its message', async (t) => {
  const [deferring, values] = [open(t), unusualValues()];
  for (const [index, value] of values.entries()) {
    assert.equal(await deferring.process(message(index), thrower(value)), 'deferred');
  }
  await makeDue(t);
  assert.ok((await deferring.runDue(async ({ id }) => thrower(values[id])())) >= values.length);
});

test('a callback that throws or rejects changes nothing', async (t) => {
  t.mock.method(process, 'emitWarning', () => {});
  let fail;
  const call = () => fail();
  const processor = open(t, { onOutcome: call, logger: { debug: call, warn: call, error: call } });
  let id = 0;
  for (fail of unusualValues().flatMap((value) => [thrower(value), () => Promise.reject(value)])) {
    assert.equal(await processor.process(message(id++), async () => {}), 'process');
    assert.equal(await processor.process(message(id++), thrower('down')), 'deferred');
  }
});

test('bodies, headers, payloads and error texts are bound', async (t) => {
  const query = t.mock.method(pg.Client.prototype, 'query');
  const handler = async (_, client) => {
    await emit(client, { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: 's3cret' });
    throw new Error('s3cret');
  };
  const processor = open(t);
  await processor.process(message(1), handler);
  await makeDue(t);
  await processor.runDue(handler);
  const texts = query.mock.calls.map((call) => call.arguments[0]).join('\n');
  assert.match(texts, /inbox_defer\(\$1.*inbox_settle\(\$1/s);
  assert.doesNotMatch(texts, new RegExp(`s3cret|${btoa('s3cret')}`));
});

test('polling suppresses tracing, and the handler of a retry does not', async (t) => {
  const storage = new AsyncLocalStorage();
  context.setGlobalContextManager({
    active: () => storage.getStore() ?? ROOT_CONTEXT,
    with: (active, call, self, ...values) => storage.run(active, () => call.apply(self, values)),
  });
  const key = createContextKey('OpenTelemetry SDK Context Key SUPPRESS_TRACING');
  const [processor, traced, { query }] = [open(t), [], pg.Client.prototype];
  await processor.check();
  t.mock.method(pg.Client.prototype, 'query', function (...values) {
    if (!context.active().getValue(key)) traced.push(values[0]);
    return query.apply(this, values);
  });
  await processor.runDue(assert.fail);
  assert.deepEqual(traced, []);
  await processor.process(message(1), thrower('down'));
  await makeDue(t);
  await processor.runDue((_, client) => client.query('select 7'));
  assert.ok(traced.includes('select 7'));
});

test('stranded messages cause one warning', async (t) => {
  await open(t, { queue: 'old' }).process(message(1), thrower('down'));
  for (const [options, count] of [
    [{ queue: 'old' }, 0],
    [{ queue: 'new' }, 1],
  ]) {
    const lines = [];
    const processor = open(t, { ...options, logger: { warn: (line) => lines.push(line) } });
    await processor.process(message(`for ${options.queue}`), async () => {});
    await processor.check();
    assert.equal(lines.length, count, lines.join());
  }
});

test('a Database that shares one connection gets an error', async (t) => {
  const client = await pool.connect();
  t.after(() => client.release(true));
  await client.query('begin');
  const options = { databaseUrl: undefined, database: (work) => work(client, client) };
  const second = Promise.all([open(t, options).check(), open(t, options).check()]);
  await assert.rejects(second, /two transactions on one connection/);
});

test('the hosts of a URL are tried in turn, and its demands are enforced', async (t) => {
  const withQuery = (search) => Object.assign(new URL(databaseUrl), { search }).href;
  const check = (url) => open(t, { databaseUrl: url }).check();
  await check(withQuery('target_session_attrs=primary').replace('@', '@%2Fno-such-folder,'));
  const readOnly = 'target_session_attrs=read-write&options=-c%20default_transaction_read_only%3Don';
  await assert.rejects(check(withQuery(readOnly)), /does not match target_session_attrs=read-write/);
  await assert.rejects(check(withQuery('channel_binding=require')), /needs TLS and SCRAM/);
  await assert.rejects(check(withQuery('sslmode=require')), /treats this sslmode as verify-full/);
});
