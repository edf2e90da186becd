// Connections that stop answering while their sessions keep their locks. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { SteppedProcessor } from './stepped.mjs';

const databaseUrl = process.env.DATABASE_URL;
const message = { id: 'E-1', body: Buffer.alloc(0) };

/** Keeps answers from reaching the client. */
const silence = (/** @type {pg.Client} */ client) =>
  client.connection.stream.removeAllListeners('data').pause();

/** @type {(connect: () => Promise<pg.PoolClient>) => import('postrider').Database<pg.PoolClient>} */
const transactions = (connect) => async (work) => {
  const client = await connect();
  try {
    await client.query('begin');
    await work(client, client);
    await client.query('commit');
  } catch (error) {
    await client.query('rollback');
    throw error;
  } finally {
    client.release();
  }
};

/** @type {Record<string, (pool: pg.Pool) => object>} */
const SOURCES = {
  'own pool': () => ({ databaseUrl }),
  'pg pool': (pool) => ({ database: transactions(() => pool.connect()) }),
  'pg pool that repeats': (pool) => {
    const once = transactions(() => pool.connect());
    return { database: (work) => once(work).catch(() => once(work)) };
  },
  // An ORM's rollback can wait for a lock of its own, which an unfinished result holds.
  'pg pool that hangs': (pool) => {
    const run = transactions(() => pool.connect());
    let failures = 0;
    const hangOnce = (error) => (failures++ === 0 ? new Promise(() => {}) : Promise.reject(error));
    return { database: (work) => run((client) => work(client, client).catch(hangOnce)) };
  },
  'pg pool with a slow hook': (pool) => {
    const run = transactions(() => pool.connect());
    let commits = 0;
    // The first transaction looks for stranded messages.
    return { database: (work) => run(work).then(() => ++commits === 2 && sleep(13_000)) };
  },
  // The library does not see a connection that is passed to a callback.
  'other driver': (pool) => ({
    database: transactions(() => new Promise((resolve) => pool.connect((_, client) => resolve(client)))),
  }),
};

/**
 * Adds a test whose processor allows a single attempt, so that it fails if an outage is counted.
 * @type {(name: string, source: string, max: number, run: (processor: SteppedProcessor, pool: pg.Pool) => Promise<void>) => void}
 */
function scenario(name, source, max, run) {
  it(`${name} (${source} of ${max})`, async () => {
    const clients = [];
    const pool = new pg.Pool({ connectionString: databaseUrl, max, idleTimeoutMillis: 0 });
    pool.on('error', () => {}).on('connect', (client) => clients.push(client.on('error', () => {})));
    const options = {
      ...SOURCES[source](pool),
      attempts: 1,
      statementTimeoutMs: 2000,
      handlerTimeoutMs: 12_000,
      logger: { warn() {} },
    };
    const processor = new SteppedProcessor(`${name} ${source} ${max}`, options);
    // A paused socket does not keep the process alive.
    const timer = setTimeout(() => assert.fail(`${name} (${source}) hangs`), 120_000);
    try {
      await run(processor, pool);
    } finally {
      clearTimeout(timer);
      await processor.close();
      // A silenced connection never returns, so this is not awaited.
      pool.end();
      for (const client of clients) client.connection.stream.destroy();
    }
  });
}

describe('deadlines', { concurrency: true }, () => {
  for (const [source, max] of [
    ['own pool', 3],
    ['pg pool', 2],
    ['other driver', 3],
  ]) {
    scenario('silence during the commit costs no attempt', source, max, async (processor) => {
      let calls = 0;
      const outcome = await processor.process(message, async (_, client) => {
        if (calls++ === 0) silence(client);
      });
      assert.equal(calls, outcome === 'duplicate' ? 1 : 2);
      assert.notEqual(outcome, 'deferred');
    });

    scenario(
      'the time limit ends silence during a statement of the handler',
      source,
      max,
      async (processor) => {
        const handler = async (_, client) => {
          silence(client);
          await client.query('select 1');
        };
        await assert.rejects(processor.processOrFail(message, handler), /has not returned within 12 s/);
      },
    );

    // Only the other driver itself could free the connections that these attempts lose.
    const room = source === 'other driver' ? 8 : max;
    scenario('a failure before the silence outranks the deadline', source, room, async (processor) => {
      const handler = async (_, client) => {
        silence(client);
        throw new Error('a bad row');
      };
      await assert.rejects(processor.processOrFail(message, handler), /a bad row/);
    });

    scenario('a handler may raise its statement timeout', source, max, async (processor) => {
      let calls = 0;
      await processor.processOrFail(message, async (_, client) => {
        assert.equal(++calls, 1);
        await client.query('set local statement_timeout = 0');
        await client.query('select pg_sleep(7.5)'); // This exceeds the deadline.
      });
    });
  }

  scenario(
    "the adapter's code after a commit is not interrupted",
    'pg pool with a slow hook',
    2,
    async (processor) => {
      assert.equal(await processor.process(message, async () => {}), 'process');
    },
  );

  scenario('a repeated transaction is watched too', 'pg pool that repeats', 3, async (processor) => {
    let calls = 0;
    await processor.process(message, async (_, client) => {
      if (++calls === 1) throw new Error('conflict');
      if (calls === 2) silence(client);
    });
    assert.equal(calls, 3);
  });

  scenario(
    'a failure counts although the rollback never ends',
    'pg pool that hangs',
    1,
    async (processor) => {
      const handler = () => Promise.reject(new Error('a bad row'));
      await assert.rejects(processor.processOrFail(message, handler), /a bad row/);
    },
  );

  scenario('dead idle connections cost one deadline together', 'pg pool', 4, async (processor, pool) => {
    for (const client of await Promise.all(Array.from({ length: 4 }, () => pool.connect()))) {
      silence(client);
      client.release();
    }
    await assert.rejects(processor.check(), /stopped answering/);
    await processor.check();
  });
});
