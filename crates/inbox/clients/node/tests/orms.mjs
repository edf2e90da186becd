// Tests an adapter in the project of its example. Needs ORM, CLIENTS, and DATABASE_URL with the outbox, the inbox and
// `report`.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { after, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import pg from 'pg';
import { cancel, claim, consume, emit, Processor, withDrizzle, withPrisma } from 'postrider';
import { SteppedProcessor } from './stepped.mjs';
import { testTimeLimit } from './time-limit.mjs';

const connectionString = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString });
after(() => pool.end());

/**
 * @typedef {object} Orm
 * @property {import('postrider').Database<any>} database Its transactions are SERIALIZABLE.
 * @property {(pool: pg.Pool) => import('postrider').Database<any>} onPool
 * @property {(tx: any, text: string) => Promise<any[]>} query
 * @property {(tx: any, row: object) => Promise<unknown>} insert Adds a row to `report` through the ORM's model.
 */

/** @returns {Promise<Orm>} */
async function prisma() {
  const [{ PrismaPg }, { PrismaClient }] = [
    await import('@prisma/adapter-pg'),
    await import('@prisma/client'),
  ];
  const adapter = new PrismaPg({ connectionString });
  const client = new PrismaClient({ adapter, transactionOptions: { isolationLevel: 'Serializable' } });
  after(() => client.$disconnect());
  return {
    database: withPrisma(client.$extends({})),
    onPool: (own) => withPrisma(new PrismaClient({ adapter: new PrismaPg(own) }), { maxWait: 2000 }),
    query: async (tx, text) => tx.$queryRawUnsafe(text),
    insert: async (tx, data) => tx.report.create({ data }),
  };
}

/** @returns {Promise<Orm>} */
async function prisma8() {
  const { default: postgres } = await import('@prisma/orm-postgres/runtime');
  const { contract } = await import('./contract.mjs');
  const db = postgres({
    contract,
    url: connectionString,
    transactionOptions: { isolationLevel: 'Serializable' },
  });
  after(() => db.close());
  return {
    database: withPrisma(db),
    onPool: (own) => withPrisma(postgres({ contract, pg: own })),
    query: async (tx, text) => {
      const columns = text.includes(' as seen') ? { seen: 'pg/int4@1' } : { id: 'pg/text@1' };
      return tx.query(tx.raw.sql([text]).returnsRow(columns).build());
    },
    insert: async (tx, row) => tx.orm.public.report.create(row),
  };
}

/** @returns {Promise<Orm>} */
async function drizzle() {
  const options = '-c default_transaction_isolation=serializable';
  const orm = await import('drizzle-orm/node-postgres');
  const { pgTable, text: textColumn } = await import('drizzle-orm/pg-core');
  const report = pgTable('report', { id: textColumn(), counter: textColumn() });
  const db = orm.drizzle({
    connection: { connectionString, options },
  });
  after(() => db.$client.end());
  return {
    database: withDrizzle(db),
    onPool: (own) => withDrizzle(orm.drizzle(own)),
    query: async (tx, text) => (await tx.execute(text)).rows,
    insert: async (tx, row) => tx.insert(report).values(row),
  };
}

const { database, onPool, query, insert } = await { prisma, prisma8, drizzle }[process.env.ORM]();
const isPrisma = process.env.ORM !== 'drizzle';
const options = { database, attempts: 2, logger: { warn() {} } };
const message = (/** @type {string} */ id) => ({ id, body: Buffer.alloc(0) });
const counter = async () => Number((await pool.query('select counter from report')).rows[0].counter);

const { testSpoiledCommits } = await import(`${process.env.CLIENTS}/node/tests/spoilers.mjs`);
testSpoiledCommits(process.env.ORM, { pg, SteppedProcessor, pool }, { database });

testTimeLimit(process.env.ORM, {
  pool,
  query,
  connect(t) {
    const small = new pg.Pool({ connectionString, max: 1 });
    t.after(() => small.end());
    return { database: onPool(small) };
  },
});

test('a batch is checked after each handler, and commits its claims together', async (t) => {
  const { Job } = createRequire(import.meta.resolve('postrider'))('./handling/job.js');
  const { attempt } = new SteppedProcessor(t.name, options).runner;
  const run = async (ids, handler) => {
    const jobs = ids.map((id) => new Job(message(id)));
    return (await attempt.run(jobs, handler)).map(([, { kind }]) => kind);
  };
  const spoil = t.mock.fn(async ({ id }, tx) => id === 'b' && query(tx, 'select 1 / 0').catch(() => {}));
  assert.deepEqual([await run(['a', 'b', 'c'], spoil), spoil.mock.callCount()], [[], 2]);
  assert.deepEqual(await run(['a', 'b', 'b', 'c'], async () => {}), [
    'process',
    'process',
    'duplicate',
    'process',
  ]);
  assert.deepEqual(await run(['c', 'a'], assert.fail), ['duplicate', 'duplicate']);
});

test('the proof takes one request, and a transaction if that has reached a standby', async (t) => {
  const small = new pg.Pool({ connectionString, max: 1 });
  t.after(() => small.end());
  const questions = [];
  let isStandby = false;
  small.on('connect', (client) => {
    const send = client.query.bind(client);
    client.query = (statement, ...rest) => {
      if (!/pg_xact_status/.test(statement.text ?? statement)) return send(statement, ...rest);
      const isPlain = client.getTransactionStatus() === 'I';
      questions.push(isPlain ? 'plain' : 'transaction');
      return isStandby && isPlain ? send("select 'unknown'") : send(statement, ...rest);
    };
  });
  const processor = new SteppedProcessor('c', { ...options, database: onPool(small) });
  assert.equal(await processor.process(message('primary'), async () => {}), 'process');
  assert.deepEqual(questions.splice(0), ['plain']);
  isStandby = true;
  assert.equal(await processor.process(message('standby'), async () => {}), 'process');
  assert.deepEqual(questions.splice(0), ['plain', 'transaction']);
  assert.equal(await processor.process(message('standby'), assert.fail), 'duplicate');
  assert.deepEqual(questions, []);
});

test('a handler that fails with an open cursor is counted, and the pool recovers', async (t) => {
  const Cursor = createRequire(`${process.env.CLIENTS}/node/`)('pg-cursor');
  const small = new pg.Pool({ connectionString, max: 1 });
  t.after(() => small.end());
  let client;
  small.on('acquire', (acquired) => {
    client = acquired;
  });
  const fail = t.mock.fn(async () => {
    await client.query(new Cursor('select generate_series(1, 1000)')).read(1);
    throw new Error('a bad row');
  });
  const processor = new SteppedProcessor('c', { ...options, attempts: 1, database: onPool(small) });
  await assert.rejects(processor.processOrFail(message('cursor'), fail), /a bad row/);
  assert.equal(fail.mock.callCount(), 1);
  assert.equal(await processor.process(message('after the cursor'), async () => {}), 'process');
});

test('a promise that outlives a failed handler cannot write', async () => {
  const [before, late] = [await counter(), []];
  const handler = async (_, tx) => {
    late.push(sleep(50).then(() => query(tx, 'update report set counter = counter + 1 returning id')));
    await Promise.all([late.at(-1), Promise.reject(new Error('one step failed'))]);
  };
  await assert.rejects(
    new SteppedProcessor('c', options).processOrFail(message('late'), handler),
    /one step failed/,
  );
  const results = (await Promise.allSettled(late)).map(({ status }) => status);
  assert.deepEqual([results, await counter()], [['rejected', 'rejected'], before]);
});

test('the isolation level is kept, and conflicts cost no attempt', async () => {
  const before = await counter();
  const increment = async (_, tx) => {
    const [{ seen }] = await query(tx, 'select counter::int as seen from report');
    await query(tx, `update report set counter = ${seen + 1} returning id`);
  };
  const processor = () => new SteppedProcessor('c', { ...options, attempts: 1 });
  await Promise.all([...'abcdefgh'].map((id) => processor().process(message(id), increment)));
  assert.equal(await counter(), before + 8);
});

test('a handler that ends the transaction is rejected at once', async () => {
  for (const statement of ['commit', 'rollback']) {
    const handler = (_, tx) => query(tx, statement);
    const processed = new SteppedProcessor('c', options).processOrFail(message(statement), handler);
    await assert.rejects(processed, { reason: 'poison' });
  }
});

test('a transaction that has ended is refused', async () => {
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} };
  const ended = [];
  await database(async (tx) => void ended.push(tx));
  await assert.rejects(database((tx) => Promise.reject(ended.push(tx))));
  for (const tx of ended) {
    for (const call of [
      () => claim(tx, 'c', message('ended')),
      () => emit(tx, event),
      () => cancel(tx, 'E-1'),
    ]) {
      await assert.rejects(call, /^Error: the transaction has ended/);
    }
  }
});

test('a failed message is deferred and retried', async () => {
  const before = await counter();
  const processor = new SteppedProcessor('deferring', { ...options, attempts: 1 });
  const increment = (_, tx) => query(tx, 'update report set counter = counter + 1 returning id');
  const fail = (_, tx) => increment(_, tx).then(() => query(tx, 'select 1 / 0'));
  assert.equal(await processor.process({ id: 'large', body: Buffer.alloc(10_000) }, fail), 'deferred');
  while ((await processor.runDue(increment)) === 0) await sleep(100);
  assert.equal(await counter(), before + 1);
});

test('a connection that is lost at BEGIN goes back', { skip: isPrisma }, async () => {
  const small = new pg.Pool({ connectionString, max: 1 });
  small.once('acquire', (client) => client.connection.stream.destroy());
  const db = (await import('drizzle-orm/node-postgres')).drizzle(small);
  const processor = new SteppedProcessor('c', { ...options, database: withDrizzle(db) });
  await assert.rejects(processor.check(), /begin/);
  assert.equal(small.totalCount, 0);
  assert.equal(await processor.process(message('begin'), async () => {}), 'process');
  await small.end();
});

test('Drizzle may emit on a client that has begun a transaction', { skip: isPrisma }, async (t) => {
  const client = await pool.connect();
  t.after(() => client.release(true));
  const db = (await import('drizzle-orm/node-postgres')).drizzle(client);
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} };
  await assert.rejects(emit(db, event), /call it in a transaction/);
  await client.query('begin');
  const id = await emit(db, event);
  assert.equal((await client.query('select from postrider.outbox where id = $1', [id])).rowCount, 1);
  await client.query('rollback');
});

test('a wrong argument is named', async () => {
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} };
  for (const wrong of [undefined, {}, 'url']) {
    await assert.rejects(emit(wrong, event), /^TypeError: expected a pg client/);
    assert.throws(() => withPrisma(wrong), /expected a PrismaClient/);
    assert.throws(() => withDrizzle(wrong), /expected the result of drizzle/);
  }
  // These have the methods of pg and Drizzle, but another meaning.
  for (const other of [{ query: async () => [] }, { execute: async (text) => text.trim() }]) {
    await assert.rejects(emit(other, event), /^TypeError: expected a pg client/);
  }
  assert.throws(() => new SteppedProcessor('c', { database: pool }), /expected withPrisma/);
});

test('a processor works in the transaction of a test, and a loop refuses it', async () => {
  const [before, rollback] = [await counter(), new Error('the test has ended')];
  // The library's short transactions cannot change the isolation level of the test's.
  const run = onPool(pool)(async (tx) => {
    const nested = {
      ...options,
      database: isPrisma ? withPrisma(tx) : withDrizzle(tx),
      attempts: 1,
    };
    const loop = consume('c', assert.fail, {
      ...nested,
      queue: 'q',
      amqpUrl: 'amqp://127.0.0.1',
      signal: AbortSignal.abort(),
    });
    await assert.rejects(loop, /not a transaction.*deliver\(\)/);

    const handler = async ({ id }, inner) => {
      await query(inner, 'update report set counter = counter + 1 returning id');
      if (id === 'failing') throw new Error('down');
    };
    const processor = new Processor('nested', handler, nested);
    const both = ['failing', 'sound'].map((id) => processor.process(message(id)));
    assert.deepEqual(await Promise.all(both), ['deferred', 'process']);
    assert.deepEqual(await query(tx, "select counter::int as seen from report where id = 'daily'"), [
      { seen: before + 1 },
    ]);
    throw rollback;
  });
  await assert.rejects(run, rollback);
  assert.equal(await counter(), before);
});

test("emit does not warn in the ORM's transaction", async (t) => {
  const warning = t.mock.method(process, 'emitWarning', () => {});
  const event = {
    aggregateType: 'o',
    aggregateId: 1,
    eventType: 'placed',
    payload: { text: "'$1" },
    routingKey: null,
  };
  let id;
  await database(async (tx) => {
    id = await emit(tx, event);
  });
  const { rows } = await pool.query('select payload from postrider.outbox where id = $1', [id]);
  assert.deepEqual([rows, warning.mock.callCount()], [[{ payload: event.payload }], 0]);
});

test('the error of a failed emit has no payload', async () => {
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: 's3cret', id: 'no uuid' };
  await assert.rejects(
    database((tx) => emit(tx, event)),
    (error) => !inspect(error, { depth: 9 }).includes('s3cret'),
  );
});

test('the values of a rejected row are neither logged nor stored', async (t) => {
  const lines = [];
  const logger = { warn: (line) => lines.push(line) };
  const processor = new SteppedProcessor(t.name, { ...options, attempts: 1, logger });
  const quote = (error) => Promise.reject(new Error(`cannot save the report: ${error}`));
  // Drizzle leaves the check of a type to PostgreSQL, whose primary message quotes the value.
  const mistyped = { id: 'a\n\ns3cret', counter: isPrisma ? 's3cret' : 'many' };
  for (const [index, row] of [{ id: 's3cret' }, mistyped].entries()) {
    await processor.process(message(`thrown ${index}`), (_, tx) => insert(tx, row));
    await processor.process(message(`quoted ${index}`), (_, tx) => insert(tx, row).catch(quote));
  }
  const stored = 'select last_error from postrider.inbox_deferred where consumer = $1 order by number';
  const errors = (await pool.query(stored, [t.name])).rows.map((row) => row.last_error);
  assert.deepEqual([lines.length, errors.length], [4, 4]);
  for (const text of [lines[0], errors[0]])
    assert.match(text, /Argument `counter` is missing|column "counter"/);
  assert.doesNotMatch([...lines, ...errors].join(), /s3cret/);
});

test('a connection that does not answer BEGIN leaves the pool', async (t) => {
  // Prisma's maxWait passes before the library's deadline, as it does with the defaults.
  const small = new pg.Pool({ connectionString, max: 1 });
  t.after(() => small.end());
  const processor = new SteppedProcessor('c', {
    ...options,
    statementTimeoutMs: 1000,
    database: onPool(small),
  });
  small.once('acquire', (client) => client.connection.stream.pause());
  assert.equal(await processor.process(message('silent'), async () => {}), 'process');
});
