// Tests Drizzle's nested transactions on each driver, in the project of its example. Needs the package postgres, and
// DATABASE_URL with the inbox.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { describe, it } from 'node:test';
import { setImmediate, setTimeout } from 'node:timers/promises';
import { drizzle as onPg } from 'drizzle-orm/node-postgres';
import { drizzle as onPostgresJs } from 'drizzle-orm/postgres-js';
import { Processor, withDrizzle } from 'postrider';

const url = process.env.DATABASE_URL;
/** Each pool has one connection, so that a late statement would reach the next message. */
const DRIVERS = {
  pg: () => onPg({ connection: { connectionString: url, max: 1 } }),
  'Postgres.js': () => onPostgresJs({ connection: { url, max: 1, fetch_types: false } }),
};

const insert = (tx, id) => tx.execute(`insert into written values ('${id}')`);
/** Runs `step` in a transaction that is nested `depth` levels deep. */
const nest = (tx, depth, step) =>
  depth ? tx.transaction((inner) => nest(inner, depth - 1, step)) : step(tx);

/** A promise with a function that fulfils it. */
function signal() {
  let send;
  const sent = new Promise((resolve) => {
    send = resolve;
  });
  return Object.assign(sent, { send });
}

async function open(t, driver, attempts = 1) {
  const db = DRIVERS[driver]();
  t.after(() => db.$client.end());
  await db.execute('create temporary table written (id text)');
  const processor = new Processor('nested', { database: withDrizzle(db), attempts, logger: { warn() {} } });
  return {
    handle: (handler) =>
      processor.process({ id: randomUUID(), body: Buffer.alloc(0) }, (_, tx) => handler(tx)),
    async written() {
      const result = await db.execute('select id from written order by id');
      return (result.rows ?? result).map(({ id }) => id);
    },
  };
}

const LATE_STEPS = {
  writes: (tx) => insert(tx, 'late'),
  fails: () => Promise.reject(new Error('the step failed')),
  returns() {},
  'nests again': (tx) => tx.transaction((inner) => insert(inner, 'late')),
};

for (const driver of Object.keys(DRIVERS)) {
  describe(`nested transactions with ${driver}`, { timeout: 120_000 }, () => {
    for (const depth of [1, 3]) {
      for (const [name, finish] of Object.entries(LATE_STEPS)) {
        it(`a step at depth ${depth} that ${name} after its handler has failed harms no message`, async (t) => {
          const { handle, written } = await open(t, driver);
          const [started, resumed] = [signal(), signal()];
          let late;
          const step = async (tx) => {
            await insert(tx, 'early');
            started.send();
            await resumed;
            await finish(tx);
          };
          const call = () => started.then(() => Promise.reject(new Error('the call failed')));
          const fail = (tx) => {
            late = nest(tx, depth, step);
            return Promise.all([late, call()]);
          };
          await assert.rejects(handle(fail), /the call failed/);

          // The savepoints of this message have the same names as those of the failed one.
          let outcome;
          const next = async (tx) => {
            await insert(tx, 'next');
            resumed.send();
            [outcome] = await Promise.allSettled([late]);
          };
          assert.equal(await handle((tx) => nest(tx, depth, next)), 'process');
          assert.deepEqual(await written(), ['next']);
          // With Postgres.js, the library refuses only statements, and a step otherwise keeps its own result.
          if (driver === 'Postgres.js' && name === 'returns') assert.equal(outcome.status, 'fulfilled');
          else if (driver === 'Postgres.js' && name === 'fails')
            assert.match(outcome.reason.message, /step failed/);
          else assert.match(String(outcome.reason?.cause ?? outcome.reason), /the handler has returned/);
        });
      }

      it(`a connection that is lost at depth ${depth} does not end the process`, async (t) => {
        const { handle } = await open(t, driver, 2);
        const step = t.mock.fn(async () => {});
        step.mock.mockImplementationOnce((tx) => tx.execute('select pg_terminate_backend(pg_backend_pid())'));
        assert.equal(await handle((tx) => nest(tx, depth, step)), 'process');
        assert.equal(step.mock.callCount(), 2);
      });
    }

    it('a running handler gets the results and the errors of its steps', async (t) => {
      const { handle, written } = await open(t, driver);
      const undo = (tx) => insert(tx, 'undone').then(() => Promise.reject(new Error('the step failed')));
      const handler = (tx) =>
        nest(tx, 2, async (inner) => {
          assert.equal(await nest(inner, 1, (it) => insert(it, 'kept').then(() => 7)), 7);
          await assert.rejects(nest(inner, 2, undo), /the step failed/);
        });
      assert.equal(await handle(handler), 'process');
      assert.deepEqual(await written(), ['kept']);
    });
  });
}

it('Postgres.js still runs the array of statements that a step returns', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  await handle((tx) => tx.transaction((inner) => [insert(inner, 'a'), insert(inner, 'b')]));
  assert.deepEqual(await written(), ['a', 'b']);
});

it('Postgres.js rolls back a step that its handler aborts before it returns', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, abort] = [signal(), new AbortController()];
  const step = async (tx) => {
    await insert(tx, 'half');
    started.send();
    await setTimeout(60_000, null, { signal: abort.signal });
  };
  await handle(async (tx) => {
    await insert(tx, 'kept');
    await Promise.race([tx.transaction(step), started]);
    abort.abort();
  });
  assert.deepEqual(await written(), ['kept']);
});

it('Postgres.js rolls back a step that is aborted during a statement', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, abort] = [signal(), new AbortController()];
  const step = async (tx) => {
    await insert(tx, 'half');
    started.send();
    await tx.execute('select pg_sleep(0.1)');
    abort.signal.throwIfAborted();
  };
  await handle(async (tx) => {
    await Promise.race([tx.transaction(step), started]);
    await setTimeout(1); // The driver has then sent the statement.
    abort.abort();
  });
  assert.deepEqual(await written(), []);
});

it('Postgres.js commits all of a step that is not awaited and only runs statements', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  await handle((tx) => {
    tx.transaction(async (inner) => {
      for (const id of 'abcd') await insert(inner, id);
    });
  });
  assert.deepEqual(await written(), [...'abcd']);
});

it('Postgres.js does not wait for ever for a step that polls', { timeout: 120_000 }, async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const poll = async (tx) => {
    for (;;) await tx.execute('select pg_sleep(0.05)');
  };
  await handle((tx) => Promise.race([tx.transaction(poll), insert(tx, 'kept')]));
  assert.deepEqual(await written(), ['kept']);
});

it('Postgres.js refuses a late statement at once if every step has ended', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  let late;
  await handle(async (tx) => {
    await tx.transaction((inner) => insert(inner, 'kept'));
    late = Promise.allSettled([setImmediate().then(() => insert(tx, 'late'))]);
  });
  await late;
  assert.deepEqual(await written(), ['kept']);
});

it('a late step of Postgres.js that has caught an SQL error undoes nothing of the next message', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, resumed] = [signal(), signal()];
  let late;
  const fail = async (tx) => {
    late = tx.transaction((inner) =>
      inner
        .execute('select 1 / 0')
        .catch(started.send)
        .then(() => resumed),
    );
    await started;
    throw new Error('the call failed');
  };
  await assert.rejects(handle(fail), /the call failed/);
  const next = async (tx) => {
    await insert(tx, 'next');
    resumed.send();
    await Promise.allSettled([late]);
  };
  assert.equal(await handle((tx) => tx.transaction(next)), 'process');
  assert.deepEqual(await written(), ['next']);
});

it('a step of Postgres.js that a failed handler could not await does not end the process', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, resumed] = [signal(), signal()];
  const step = async (tx) => {
    started.send();
    await resumed;
    await insert(tx, 'late');
  };
  const fail = async (tx) => {
    const running = tx.transaction(step);
    await started.then(() => Promise.reject(new Error('the call failed')));
    await running;
  };
  await assert.rejects(handle(fail), /the call failed/);
  resumed.send(); // An unhandled rejection would fail this test.
  assert.deepEqual(await written(), []);
});
