// The scenario that spoils a transaction just before its COMMIT. The projects of the ORMs use it too, so the caller
// passes its own copies of pg and the library.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

const { DOCS } = process.env;
const path = DOCS
  ? `${DOCS}/../crates/inbox/tests/commits.json`
  : new URL('../../../tests/commits.json', import.meta.url);
export const table = JSON.parse(readFileSync(path));

const message = { id: 'E-1', body: Buffer.alloc(0) };
const fail = () => Promise.reject(new Error('down'));

/**
 * Runs the statements before the COMMIT of the first transaction that calls the named function, and ignores their
 * errors. Returns the list of those that have not run yet.
 */
export function spoil(t, pg, name, statements) {
  const { query } = pg.Client.prototype;
  const pending = [...statements];
  let victim;
  async function spoilAndCommit(values) {
    for (const statement of pending.splice(0)) await query.call(victim, statement).catch(() => {});
    return query.apply(victim, values);
  }
  t.mock.method(pg.Client.prototype, 'query', function (...values) {
    const text = values[0].text ?? values[0];
    if (text.includes(`postrider.${name}`)) victim ??= this;
    return this === victim && /(^|;)commit$/i.test(text) ? spoilAndCommit(values) : query.apply(this, values);
  });
  return pending;
}

/** `source` has the option `database` or `databaseUrl`. */
export function testSpoiledCommits(adapter, { pg, SteppedProcessor, pool }, source) {
  function open(t) {
    const processor = new SteppedProcessor(t.name, {
      ...source,
      attempts: 1,
      logger: { warn() {} },
    });
    t.after(() => processor.close());
    return processor;
  }
  async function storedErrors(t) {
    const query = 'select last_error from postrider.inbox_deferred where consumer = $1';
    return (await pool.query(query, [t.name])).rows.map((row) => row.last_error).join();
  }

  for (const { name, statements } of table.spoilers) {
    test(`${name} before the commit is a failed attempt (${adapter})`, async (t) => {
      const processor = open(t);
      spoil(t, pg, 'inbox_claim_guarded(', statements);
      assert.equal(await processor.process(message, async () => {}), 'deferred');
      const expected = source.database ? /instead of committing/ : /is aborted|committed or rolled back/;
      assert.match(await storedErrors(t), expected);
      assert.equal(await processor.process({ ...message, id: 'E-2' }, async () => {}), 'process');
    });

    // No code of the application runs in a short transaction of the library's own pool, so nothing can replace that.
    if (source.databaseUrl && statements.includes('rollback')) continue;

    test(`a message is stored again after ${name} (${adapter})`, async (t) => {
      const pending = spoil(t, pg, 'inbox_defer(', statements);
      assert.equal(await open(t).process(message, fail), 'deferred');
      assert.deepEqual([pending, await storedErrors(t)], [[], 'Error: down']);
    });
  }
}
