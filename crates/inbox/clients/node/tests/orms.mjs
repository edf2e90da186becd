// Tests an adapter in the project of its example. Needs ORM, and DATABASE_URL with the inbox and `report`.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import pg from 'pg';
import { cancel, claim, emit, Processor, withDrizzle, withPrisma } from 'postrider';

const connectionString = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString });
after(() => pool.end());

/**
 * @typedef {object} Orm
 * @property {import('postrider').Database<any>} database Its transactions are SERIALIZABLE.
 * @property {(pool: pg.Pool) => import('postrider').Database<any>} onPool
 * @property {(tx: any, text: string) => Promise<any[]>} query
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
  };
}

/** @returns {Promise<Orm>} */
async function drizzle() {
  const options = '-c default_transaction_isolation=serializable';
  const orm = await import('drizzle-orm/node-postgres');
  const db = orm.drizzle({
    connection: { connectionString, options },
  });
  after(() => db.$client.end());
  return {
    database: withDrizzle(db),
    onPool: (own) => withDrizzle(orm.drizzle(own)),
    query: async (tx, text) => (await tx.execute(text)).rows,
  };
}

const { database, onPool, query } = await (process.env.ORM === 'prisma' ? prisma() : drizzle());
const options = { database, attempts: 2, logger: { warn() {} } };
const message = (/** @type {string} */ id) => ({ id, body: Buffer.alloc(0) });
const counter = async () => Number((await pool.query('select counter from report')).rows[0].counter);

test('a promise that outlives a failed handler cannot write', async () => {
  const [before, late] = [await counter(), []];
  const handler = async (_, tx) => {
    late.push(sleep(50).then(() => query(tx, 'update report set counter = counter + 1 returning id')));
    await Promise.all([late.at(-1), Promise.reject(new Error('one step failed'))]);
  };
  await assert.rejects(new Processor('c', options).process(message('late'), handler), /one step failed/);
  const results = (await Promise.allSettled(late)).map(({ status }) => status);
  assert.deepEqual([results, await counter()], [['rejected', 'rejected'], before]);
});

test('the isolation level is kept, and conflicts cost no attempt', async () => {
  const before = await counter();
  const increment = async (_, tx) => {
    const [{ seen }] = await query(tx, 'select counter::int as seen from report');
    await query(tx, `update report set counter = ${seen + 1} returning id`);
  };
  const processor = () => new Processor('c', { ...options, attempts: 1 });
  await Promise.all([...'abcdefgh'].map((id) => processor().process(message(id), increment)));
  assert.equal(await counter(), before + 8);
});

test('a handler that ends the transaction is parked at once', async () => {
  for (const statement of ['commit', 'rollback']) {
    const handler = (_, tx) => query(tx, statement);
    const processed = new Processor('c', options).process(message(statement), handler);
    await assert.rejects(processed, { reason: 'poison', attempts: 1 });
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
  const processor = new Processor('deferring', { ...options, retryForMs: 60_000 });
  const increment = (_, tx) => query(tx, 'update report set counter = counter + 1 returning id');
  const fail = (_, tx) => increment(_, tx).then(() => query(tx, 'select 1 / 0'));
  assert.equal(await processor.process({ id: 'large', body: Buffer.alloc(10_000) }, fail), 'deferred');
  while ((await processor.runDue(increment)) === 0) await sleep(100);
  assert.equal(await counter(), before + 1);
});

test('a connection that is lost at BEGIN goes back', { skip: process.env.ORM === 'prisma' }, async () => {
  const small = new pg.Pool({ connectionString, max: 1 });
  small.once('acquire', (client) => client.connection.stream.destroy());
  const db = (await import('drizzle-orm/node-postgres')).drizzle(small);
  const processor = new Processor('c', { ...options, database: withDrizzle(db) });
  await assert.rejects(processor.check(), /begin/);
  assert.equal(small.totalCount, 0);
  assert.equal(await processor.process(message('begin'), async () => {}), 'process');
  await small.end();
});

test('a wrong argument is named', async () => {
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: {} };
  for (const wrong of [undefined, {}, 'url']) {
    await assert.rejects(emit(wrong, event), /^TypeError: expected a pg client/);
    assert.throws(() => withPrisma(wrong), /expected a PrismaClient/);
    assert.throws(() => withDrizzle(wrong), /expected the result of drizzle/);
  }
  assert.throws(() => new Processor('c', { database: pool }), /expected withPrisma/);
});

test('an adapter around a transaction is refused, because retries would share its connection', async () => {
  await database(async (tx) => {
    const nested = process.env.ORM === 'prisma' ? withPrisma(tx) : withDrizzle(tx);
    assert.throws(() => new Processor('c', { database: nested, retryForMs: 1 }), /not a transaction/);
  });
});

test('the error of a failed emit has no payload', async () => {
  const event = { aggregateType: 'o', aggregateId: 1, eventType: 'placed', payload: 's3cret', id: 'no uuid' };
  await assert.rejects(
    database((tx) => emit(tx, event)),
    (error) => !inspect(error, { depth: 9 }).includes('s3cret'),
  );
});

test('a connection that does not answer BEGIN leaves the pool', async (t) => {
  // Prisma's maxWait passes before the library's deadline, as it does with the defaults.
  const small = new pg.Pool({ connectionString, max: 1 });
  t.after(() => small.end());
  const processor = new Processor('c', { ...options, statementTimeoutMs: 1000, database: onPool(small) });
  small.once('acquire', (client) => client.connection.stream.pause());
  assert.equal(await processor.process(message('silent'), async () => {}), 'process');
});
