// A Processor runs its own retries. Needs DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { after, describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import pg from 'pg';
import { Processor } from 'postrider';

const databaseUrl = process.env.DATABASE_URL;
const pool = new pg.Pool({ connectionString: databaseUrl, max: 1 });
after(() => pool.end());

const logger = { warn() {} };
const event = (/** @type {string} */ type) => ({
  id: type,
  type,
  body: Buffer.alloc(0),
  headers: { aggregate_type: 'order', aggregate_id: '42' },
});

/** Resolves `done` when the message with this id has been handled. */
function awaiting(/** @type {string} */ last) {
  const { promise, resolve } = Promise.withResolvers();
  return { done: promise, onOutcome: ({ id }, outcome) => id === last && outcome === 'process' && resolve() };
}

describe('a processor', { concurrency: true, timeout: 120_000 }, () => {
  // The retries do not keep the process alive.
  const alive = setInterval(() => {}, 1000);
  after(() => clearInterval(alive));

  it('retries a message with its one handler, also after a call that hangs', async (t) => {
    const [calls, { done, onOutcome }] = [[], awaiting('charge')];
    const handler = async ({ type }) => {
      if (calls.push(type) <= 2) await new Promise(() => {});
    };
    const processor = new Processor(t.name, handler, {
      databaseUrl,
      handlerTimeoutMs: 2000,
      logger,
      onOutcome,
    });
    t.after(() => processor.close());
    assert.equal(await processor.process(event('refund')), 'deferred');
    assert.equal(await processor.process(event('charge')), 'deferred');
    await done;
    assert.deepEqual(calls, ['refund', 'refund', 'refund', 'charge']);
  });

  it('retries what an earlier process has deferred, and waits for that when it is closed', async (t) => {
    const first = new Processor(t.name, () => Promise.reject(new Error('down')), { databaseUrl, logger });
    await first.process(event('refund'));
    await first.close();
    await assert.rejects(first.process(event('charge')), { name: 'AbortError' });

    const started = Promise.withResolvers();
    const second = new Processor(t.name, () => sleep(200, started.resolve()), { databaseUrl, logger });
    await started.promise;
    await second.close();
    const stored = await pool.query('select from postrider.inbox_deferred where consumer = $1', [t.name]);
    assert.equal(stored.rowCount, 0);
  });

  it('does not keep the process alive', async () => {
    const script = `new (require('postrider').Processor)('idle', async () => {}, { databaseUrl: '${databaseUrl}' })
      .process({ id: 'E-1', body: Buffer.alloc(0) }).then(console.log)`;
    const { stdout } = await promisify(execFile)(process.execPath, ['-e', script], { timeout: 60_000 });
    assert.equal(stdout, 'process\n');
  });

  it('needs a handler', () => {
    assert.throws(() => new Processor('c', { databaseUrl }), /expected the handler as the second argument/);
  });
});
