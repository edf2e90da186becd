// What a handler leaves open on its connection harms no other message. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, it } from 'node:test';
import pg from 'pg';
import copy from 'pg-copy-streams';
import Cursor from 'pg-cursor';
import QueryStream from 'pg-query-stream';
import { deliver } from 'postrider/testing';
import { handwritten } from './handwritten.mjs';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
const message = (/** @type {string} */ id) => ({ id, body: Buffer.alloc(0) });
const ROWS = 'select generate_series(1, 1000000)';

const SOURCES = {
  'own pool': () => ({ databaseUrl }),
  'pg pool': (pool) => ({ database: handwritten(pool) }),
  // The library does not see this connection being borrowed.
  'pg pool with a callback': (pool) => ({
    database: handwritten({ connect: () => new Promise((resolve) => pool.connect((_, it) => resolve(it))) }),
  }),
};

/** Each opens something and returns it. */
const LEFTOVERS = {
  async 'a cursor'(client) {
    const cursor = client.query(new Cursor(ROWS));
    await cursor.read(1);
    return cursor;
  },
  'a cursor behind a running statement'(client) {
    client.query('select pg_sleep(0.3)');
    return client.query(new Cursor(ROWS));
  },
  async 'a stream'(client) {
    const stream = client.query(new QueryStream(ROWS));
    await once(stream, 'readable');
    return stream;
  },
  'an unread COPY TO': (client) => client.query(copy.to(`copy (${ROWS}) to stdout`)),
  async 'an interrupted COPY TO'(client) {
    const stream = client.query(copy.to(`copy (${ROWS}) to stdout`));
    for await (const _ of stream) break;
    return stream;
  },
  async 'a COPY FROM'(client) {
    await client.query('create temp table copied (n integer)');
    const stream = client.query(copy.from('copy copied from stdin'));
    stream.write('1\n');
    return stream;
  },
};

/** The processor allows one attempt, and its deadline is too far away to help. */
function open(t, source) {
  const pool = new pg.Pool({ connectionString: databaseUrl, max: 1 });
  const options = { attempts: 1, statementTimeoutMs: 3_600_000, logger: { warn() {} } };
  const processor = new SteppedProcessor(t.name, { ...SOURCES[source](pool), ...options });
  t.after(() => Promise.all([processor.close(), pool.end()]));
  return processor;
}

describe('open results', { concurrency: 4, timeout: 300_000 }, () => {
  for (const source of Object.keys(SOURCES)) {
    for (const [name, start] of Object.entries(LEFTOVERS)) {
      it(`a handler that leaves ${name} has failed (${source})`, async (t) => {
        const [processor, leftovers] = [open(t, source), []];
        const leave = async (_, client) => leftovers.push(await start(client));
        const fail = (_, client) => leave(_, client).then(() => Promise.reject(new Error('a bad row')));
        await assert.rejects(processor.processOrFail(message('fails'), fail), {
          message: 'Error: a bad row',
        });
        await assert.rejects(
          processor.processOrFail(message('returns'), leave),
          /left a result or a COPY open/,
        );
        assert.equal(leftovers.length, 2);

        const cleanUp = async (_, client) => {
          for (const leftover of leftovers) (leftover.close ?? leftover.destroy).call(leftover);
          await client.query('select 1');
        };
        assert.equal(await processor.process(message('next'), cleanUp), 'process');
      });
    }
  }

  for (const [name, start] of Object.entries({
    'a statement that is still running': (client) => void client.query('select pg_sleep(0.5)'),
    'a stream that is still being read': (client) =>
      client.query(new QueryStream('select pg_sleep(0.5)')).resume(),
    async 'a stream that is being closed'(client) {
      for await (const _ of client.query(new QueryStream(ROWS))) break;
    },
  })) {
    it(`${name} is waited for`, async (t) => {
      const handler = async (_, client) => start(client);
      assert.equal(await open(t, 'own pool').process(message('late'), handler), 'process');
    });
  }

  it("deliver names the cause if it has to close the test's connection", async (t) => {
    const client = new pg.Client(databaseUrl);
    await client.connect();
    t.after(() => client.end());
    const leave = (_, lent) => LEFTOVERS['a cursor'](lent);
    await assert.rejects(deliver(client, t.name, message('E-1'), leave), /left a result or a COPY open/);
  });
});
