// A Processor that defers. Needs DATABASE_URL: a fresh database with the inbox.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { PoisonError } from 'postrider';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString: databaseUrl, allowExitOnIdle: true });
after(() => pool.end());

const body = Buffer.from('one');
const of = (aggregate, id, seq) => ({
  id,
  body,
  headers: { aggregate_type: 'order', aggregate_id: aggregate, aggregate_seq: seq },
});
const succeed = async () => {};
const fail = () => Promise.reject(new RangeError('down'));
const poison = () => Promise.reject(new PoisonError('unknown product'));

/** A processor whose consumer is named after the test. */
function open(t, options = {}, inbox = {}) {
  const [outcomes, lines] = [[], []];
  const processor = new SteppedProcessor(
    { consumer: t.name, ...inbox },
    {
      databaseUrl,
      attempts: 1,
      logger: { warn: (line) => lines.push(line) },
      onOutcome: ({ id }, outcome) => outcomes.push(`${id} ${outcome}`),
      ...options,
    },
  );
  t.after(() => processor.close());
  const query = async (text, ...values) => (await pool.query(text, [t.name, ...values])).rows;
  const stored = async () => {
    const text = `select concat_ws(' ', message_id, state, reason) as row from postrider.inbox_deferred
      where consumer = $1 order by number`;
    return (await query(text)).map(({ row }) => row);
  };
  /** Skips the pauses, as an operator can. */
  const retry = async (handler) => {
    await query('select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = $1');
    return processor.runDue(handler);
  };
  return { processor, outcomes, lines, query, stored, retry };
}

async function until(condition) {
  for (let tries = 0; !(await condition()); tries++) {
    assert.ok(tries < 3000, `still not true: ${condition}`);
    await sleep(20);
  }
}

test('followers wait, and other aggregates do not', async (t) => {
  const { processor, outcomes, query, retry } = open(t);
  assert.equal(await processor.process(of(1, 'placed'), fail), 'deferred');
  assert.equal(await processor.process(of(1, 'cancelled'), assert.fail), 'deferred');
  assert.equal(await processor.process(of(2, 'other'), succeed), 'process');
  const errors = await query(
    'select last_error from postrider.inbox_deferred where consumer = $1 order by number',
  );
  assert.deepEqual(errors, [{ last_error: 'RangeError: down' }, { last_error: null }]);
  assert.equal(await open(t, { queue: 'another' }).retry(assert.fail), 0);
  assert.equal(await retry(succeed), 2);
  assert.equal(
    outcomes.join(', '),
    'placed retry, cancelled deferred, other process, placed process, cancelled process',
  );
});

test('a retry sees what the first attempt saw', async (t) => {
  const { processor, retry } = open(t);
  const headers = {
    numbers: [-7, 2 ** 60, 1.5, -0, Number.NaN, -Infinity, 1e300],
    table: { bytes: Buffer.from([0, 255]), none: null, flag: false, text: '\0é' },
    time: { '!': 'timestamp', value: 5 },
    price: { '!': 'decimal', value: { places: 2, digits: 950 } },
    postrider_exchange: 'shop',
    postrider_routing_key: 'order.placed',
  };
  const sent = {
    id: 'E-1',
    type: 't',
    body: Buffer.alloc(100_000, 39),
    redelivered: true,
    priority: 0,
    headers,
  };
  const expected = {
    ...sent,
    exchange: 'shop',
    routingKey: 'order.placed',
    headers: { ...headers, other: '7' },
  };
  let seen = 0;
  const handler = async (message) => {
    assert.deepEqual(message, expected);
    seen++;
    message.body.fill(0);
    message.headers.table.bytes.fill(0);
    if (seen === 1) await fail();
  };
  await processor.process(
    { ...sent, exchange: '', routingKey: 'q', headers: { ...headers, other: 7n } },
    handler,
  );
  await retry(handler);
  assert.equal(seen, 2);
});

test('properties from another library are read, and malformed ones are poison', async (t) => {
  const { query, retry, stored } = open(t);
  const headers = [
    [{ base64: 'Yf8=' }, ['text', { base64: '/w==' }]],
    [
      'small',
      [
        'array',
        [
          ['uint8', '255'],
          ['int16', '-2'],
          ['float32', '0.1'],
          ['decimal', [1, '-1']],
        ],
      ],
    ],
  ];
  const defer = "select postrider.inbox_defer($1, $2, '', $3, '1 day')";
  await query(defer, 'good', Buffer.from(JSON.stringify({ app_id: { base64: '/w==' }, future: 1, headers })));
  await query(defer, 'bad', Buffer.from('{"headers":[["a",["int64",{}]]]}'));
  const seen = [];
  await retry(async ({ appId, headers }) => seen.push({ appId, headers }));
  const small = [255, -2, Math.fround(0.1), { '!': 'decimal', value: { places: 1, digits: 2 ** 32 - 1 } }];
  assert.deepEqual(seen, [{ appId: '\uFFFD', headers: { 'a\uFFFD': '\uFFFD', small } }]);
  assert.deepEqual(await stored(), ['bad stopped poison']);
});

test('what cannot be handled is stored as stopped, and stops again', async (t) => {
  const { processor, retry, stored } = open(t, {}, { checkSequence: true });
  for (const message of [of(1, 'poison'), of(2, 'zero', 0), of(3, 'text', 'x'), of('\0', 'nul'), { body }]) {
    assert.equal(await processor.process(message, poison), 'deferred');
  }
  await retry(succeed);
  assert.deepEqual(await stored(), ['zero stopped poison', 'text stopped poison', 'stopped invalid']);
});

test('at the limit, process waits while retries make room', async (t) => {
  const { processor, lines, query, retry } = open(t);
  await query('insert into postrider.inbox_limit (consumer, messages) values ($1, 1)');
  await processor.process(of(1, 'first'), fail);
  const handled = [];
  const record = async ({ id }) => handled.push(id);
  const second = processor.process(of(1, 'second'), record);
  await until(() => lines.some((line) => line.includes('postrider.inbox_limit')));
  // The waiting call repeats its store, which locks the aggregate. It is then either held or deferred.
  await until(() => retry(record));
  if ((await second) === 'deferred') await processor.runDue(record);
  assert.deepEqual(handled, ['first', 'second']);
});

test('a delivery waits for a slow retry', async (t) => {
  const { processor, query, retry } = open(t);
  for (const crashed of [false, true]) {
    const steps = [];
    await processor.process(of(1, `slow ${crashed}`), fail);
    if (crashed) {
      await query(
        "update postrider.inbox_deferred set running = 'beside others', priority = 0, due_at = now() where consumer = $1",
      );
    }
    const slow = retry(async () => {
      steps.push('start');
      await sleep(200);
      steps.push('end');
    });
    await until(() => steps.length > 0);
    await processor.process(of(2, `live ${crashed}`), async () => steps.push('live'));
    assert.equal(await slow, 1);
    assert.equal(steps.join(' '), 'start end live');
  }
});

test('a shutdown during a retry costs no attempt', async (t) => {
  const stop = new AbortController();
  const { processor, query, retry } = open(t, { signal: stop.signal });
  await processor.process(of(1, 'E-1'), fail);
  await retry(() => fail(stop.abort()));
  const rows = await query('select attempts, running from postrider.inbox_deferred where consumer = $1');
  assert.deepEqual(rows, [{ attempts: 0, running: null }]);
});

test('a first number that has stopped stays the next one', async (t) => {
  const { processor, lines, retry, stored } = open(t, {}, { checkSequence: true });
  await processor.process(of(1, 'first', 5), poison);
  await processor.process(of(1, 'second', 6), assert.fail);
  assert.deepEqual(await stored(), ['first stopped poison', 'second blocked']);
  assert.equal(await retry(succeed), 2);
  assert.equal(await processor.process(of(1, 'old', 4), assert.fail), 'stale');
  assert.match(lines.at(-1), /^old: stale: .* number 4, .* not handled \(aggregate order\/1\)$/);
});

test('a message without an aggregate is tried in place before it is deferred', async (t) => {
  const handler = t.mock.fn(fail);
  assert.equal(await open(t, { attempts: 3 }).processor.process({ id: 'E-1', body }, handler), 'deferred');
  assert.equal(handler.mock.callCount(), 3);
});

test('a message with few deliveries left is stored before its handler runs', async (t) => {
  const { processor, retry } = open(t);
  const delivered = (count) => ({
    id: `${count}`,
    body,
    redelivered: true,
    headers: { 'x-delivery-count': count },
  });
  assert.equal(await processor.process(delivered(9), succeed), 'process');
  assert.equal(await processor.process(delivered(10), succeed), 'deferred');
  assert.equal(await retry(succeed), 1);
});

test('a malformed argument is refused instead of being taken for an outage', async (t) => {
  const { processor } = open(t);
  const headers = { aggregate_type: 'order', aggregate_id: Object.create(null) };
  for (const malformed of [{ id: 'a' }, { body: {} }, { id: 'a', body: Buffer.alloc(0), headers }]) {
    await assert.rejects(processor.processOrFail(malformed, assert.fail), TypeError);
  }
});
