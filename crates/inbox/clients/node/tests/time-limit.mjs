// The scenarios for a handler that exceeds its time limit. The projects of the ORMs copy this file.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { SteppedProcessor } from './stepped.mjs';

const LIMIT_MS = 3000;
const TIMED_OUT = {
  reason: 'failed',
  message: 'TimeoutError: the handler has not returned within 3 s: raise handlerTimeoutMs if it needs longer',
};

/**
 * @typedef {object} Subject
 * @property {(t: import('node:test').TestContext) => object} connect Returns `database` or `databaseUrl`. A pool of
 *   one connection shows that its place is freed, and would let a late statement reach the next message.
 * @property {(tx: any, text: string) => Promise<unknown>} query
 * @property {import('pg').Pool} pool
 * @property {boolean} [isOpaque] The library can neither close nor cancel the connection.
 */

/** @type {(name: string, subject: Subject) => void} */
export function testTimeLimit(name, { connect, query, pool, isOpaque }) {
  const write = (tx, id) => query(tx, `insert into report (id, counter) values ('${id}', 1) returning id`);

  /** `run` gets a function that handles a new message, and the prefix of the rows that must not be committed. */
  function scenario(title, run) {
    it(title, async (t) => {
      const options = { ...connect(t), attempts: 1, handlerTimeoutMs: LIMIT_MS, logger: { warn() {} } };
      const [processor, prefix] = [new SteppedProcessor(randomUUID(), options), randomUUID()];
      t.after(() => processor.close());
      const handle = (handler) =>
        processor.processOrFail({ id: randomUUID(), body: Buffer.alloc(0) }, handler);
      await run(handle, prefix);
      assert.deepEqual((await pool.query('select id from report where id ^@ $1', [prefix])).rows, []);
    });
  }

  describe(`the time limit (${name})`, { concurrency: true, timeout: 120_000 }, () => {
    scenario('a handler that hangs has failed, and cannot write later', async (handle, prefix) => {
      const [resumed, late] = [Promise.withResolvers(), Promise.withResolvers()];
      let signal;
      const hang = async (_, tx, given) => {
        signal = given;
        await write(tx, `${prefix} before`);
        await resumed.promise;
        await write(tx, `${prefix} after`).then(late.resolve, late.reject);
      };
      await assert.rejects(handle(hang), TIMED_OUT);
      assert.equal(signal.reason.name, 'TimeoutError');
      const resume = () => assert.rejects(late.promise, resumed.resolve());
      assert.equal(await handle(resume), 'process');
    });

    if (isOpaque) return;
    scenario('a statement that hangs does not keep its locks', async (handle, prefix) => {
      const hang = async (_, tx) => {
        await write(tx, prefix);
        await query(tx, "select set_config('statement_timeout', '0', true) as id");
        await query(tx, 'select pg_sleep(600)::text as id');
      };
      await assert.rejects(handle(hang), TIMED_OUT);
      const undo = (tx) => query(tx, `delete from report where id = '${prefix}' returning id`);
      assert.equal(await handle((_, tx) => write(tx, prefix).then(() => undo(tx))), 'process');
    });

    scenario('a handler that returns late commits nothing', async (handle, prefix) => {
      const late = (_, tx) => write(tx, prefix).then(() => sleep(LIMIT_MS + 10));
      await assert.rejects(handle(late), TIMED_OUT);
    });
  });
}
