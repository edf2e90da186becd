// Tests Drizzle's nested transactions on each driver, in the project of its example. Needs the package postgres, and
// DATABASE_URL with the inbox and `report`.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { after, describe, it } from 'node:test';
import { setImmediate, setTimeout } from 'node:timers/promises';
import { sql } from 'drizzle-orm';
import { drizzle as onPg } from 'drizzle-orm/node-postgres';
import { pgTable, text as textColumn } from 'drizzle-orm/pg-core';
import { drizzle as onPostgresJs } from 'drizzle-orm/postgres-js';
import pg from 'pg';
import { emit, PoisonError, withDrizzle } from 'postrider';
import { deliver } from 'postrider/testing';
import { SteppedProcessor } from './stepped.mjs';
import { testTimeLimit } from './time-limit.mjs';

const url = process.env.DATABASE_URL;
/** Each pool has one connection, so that a late statement would reach the next message. */
const DRIVERS = {
  pg: (logger) => onPg({ connection: { connectionString: url, max: 1 }, logger }),
  'Postgres.js': (logger) => onPostgresJs({ connection: { url, max: 1, fetch_types: false }, logger }),
};

const insert = (tx, id) => tx.execute(`insert into written values ('${id}')`);
/** Runs `step` in a transaction that is nested `depth` levels deep. */
const nest = (tx, depth, step) =>
  depth ? tx.transaction((inner) => nest(inner, depth - 1, step)) : step(tx);
const message = () => ({ id: randomUUID(), body: Buffer.alloc(0) });
const ignore = () => {};

const ROLLED_BACK = /outlived its handler and was rolled back: await it/;
const UNFINISHED = /outlived its handler and did not finish: await it/;
const OVERLAPPED = /overlapped other work and was rolled back: await it/;
const NOT_AWAITED = /a nested transaction .*: await it/;

/** A promise with a function that fulfils it. */
function signal() {
  let send;
  const sent = new Promise((resolve) => {
    send = resolve;
  });
  return Object.assign(sent, { send });
}

async function open(t, driver, attempts = 1, logger = false) {
  const db = DRIVERS[driver](logger);
  t.after(() => db.$client.end());
  await db.execute('create temporary table written (id text)');
  const processor = new SteppedProcessor('nested', {
    database: withDrizzle(db),
    attempts,
    logger: { warn() {} },
  });
  return {
    db,
    handle: (handler) => processor.processOrFail(message(), (_, tx) => handler(tx)),
    async written() {
      const result = await db.execute('select id from written order by id');
      return (result.rows ?? result).map(({ id }) => id);
    },
  };
}

/** Returns a handler that gives a step up, writes its own row and returns. The step then calls `finish`. */
const givingUp = (depth, finish) => async (tx) => {
  const [started, returned] = [signal(), signal()];
  const step = async (inner) => {
    await insert(inner, 'half');
    started.send();
    await returned;
    await finish(inner);
  };
  await Promise.race([nest(tx, depth, step), started]);
  await insert(tx, 'own');
  setImmediate().then(returned.send);
};

/** Returns a handler that calls `work` while a step is open, and then awaits the step's rollback. */
const beside = (work) => async (tx) => {
  const [started, worked] = [signal(), signal()];
  const step = tx.transaction(async (inner) => {
    await insert(inner, 'half');
    started.send();
    await worked.then(LATE_STEPS.fails);
  });
  await started;
  await work(tx);
  worked.send();
  await assert.rejects(step, /the step failed/);
};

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

      for (const [name, finish] of Object.entries({
        fails: LATE_STEPS.fails,
        'has an SQL error': (tx) => tx.execute('select 1 / 0'),
        'ignores an SQL error': (tx) => tx.execute('select 1 / 0').catch(ignore),
      })) {
        it(`a step at depth ${depth} that ${name} after its handler has returned fails the attempt`, async (t) => {
          const { handle, written } = await open(t, driver);
          await assert.rejects(handle(givingUp(depth, finish)), NOT_AWAITED);
          assert.equal(await handle((tx) => insert(tx, 'next')), 'process');
          assert.deepEqual(await written(), ['next']);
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

    for (const [name, write] of Object.entries({
      row: (tx) => insert(tx, 'own'),
      'row from a WITH query': (tx) => tx.execute("with it as (insert into written values ('own')) select 1"),
      'row from a function': (tx) => tx.execute('select pg_temp.write()'),
      event: (tx) => emit(tx, { aggregateType: 'a', aggregateId: 'b', eventType: 'c', payload: {} }),
    })) {
      it(`a step that undoes the handler's ${name} before that returns fails the attempt`, async (t) => {
        const { db, handle } = await open(t, driver);
        await db.execute(`create function pg_temp.write() returns void language sql
          as $$ insert into written values ('own') $$`);
        await assert.rejects(handle(beside(write)), OVERLAPPED);
      });
    }

    it('a handler may read beside a step that succeeds, and after one that has rolled back', async (t) => {
      const { handle, written } = await open(t, driver);
      await handle(async (tx) => {
        await Promise.all([tx.transaction((inner) => insert(inner, 'step')), tx.execute('select 1')]);
        await tx.transaction(LATE_STEPS.fails).catch(ignore);
        await tx.execute('select 1');
      });
      assert.deepEqual(await written(), ['step']);
    });

    it("a write that closely follows a step's failure is kept, or fails the attempt", async (t) => {
      const { db, handle, written } = await open(t, driver);
      for (let ticks = 0; ticks < 12; ticks++) {
        const failing = signal();
        const step = async (tx) => {
          await insert(tx, 'half');
          failing.send();
          throw new Error('the step failed');
        };
        const handler = async (tx) => {
          await Promise.race([tx.transaction(step), failing]);
          for (let tick = 0; tick < ticks; tick++) await null;
          await insert(tx, 'own');
        };
        const isKept = await handle(handler).catch((error) => assert.match(error.message, NOT_AWAITED));
        assert.deepEqual(await written(), isKept ? ['own'] : []);
        await db.execute('delete from written');
      }
    });

    it('an awaited step may undo what it has sent through the outer transaction or a queue', async (t) => {
      const { handle, written } = await open(t, driver);
      await handle(async (tx) => {
        const job = signal();
        const done = job.then((run) => run());
        const step = async (inner) => {
          await insert(tx, 'outer');
          job.send(() => insert(inner, 'queued'));
          await done.then(LATE_STEPS.fails);
        };
        await assert.rejects(tx.transaction(step), /the step failed/);
        await insert(tx, 'own');
      });
      assert.deepEqual(await written(), ['own']);
    });

    it('a late step that has recovered from the failure of a step inside it is committed', async (t) => {
      const { handle, written } = await open(t, driver);
      const wrote = signal();
      const step = async (tx) => {
        await assert.rejects(tx.transaction((inner) => insert(inner, 'undone').then(LATE_STEPS.fails)));
        await insert(tx, 'kept');
        wrote.send();
        await setTimeout(20);
      };
      await handle((tx) => Promise.race([tx.transaction(step), wrote]));
      assert.deepEqual(await written(), ['kept']);
    });

    it("a step uses the dialect of the application's view of the transaction", async (t) => {
      const { handle } = await open(t, driver);
      await handle(async (tx) => {
        const dialect = Object.create(tx.dialect);
        const view = Object.create(tx, { dialect: { value: dialect } });
        await view.transaction(async (inner) => assert.equal(inner.dialect, dialect));
      });
    });

    it('a late step that has sent all its statements is committed if it succeeds', async (t) => {
      const { handle, written } = await open(t, driver);
      assert.equal(await handle(givingUp(1, () => setTimeout(20))), 'process');
      assert.deepEqual(await written(), ['half', 'own']);
    });

    it('two late steps that succeed one after the other are committed', async (t) => {
      const { handle, written } = await open(t, driver);
      const [wroteA, wroteB] = [signal(), signal()];
      const step = (id, wrote, end) => (inner) => insert(inner, id).then(wrote.send).then(end);
      await handle(async (tx) => {
        const first = tx
          .transaction(step('a', wroteA, () => wroteB.then(() => setTimeout(20))))
          .catch(ignore);
        await wroteA;
        tx.transaction(step('b', wroteB, () => first)).catch(ignore);
        await wroteB;
      });
      assert.deepEqual(await written(), ['a', 'b']);
    });

    it('a step that rolls back may use a statement that an earlier step has prepared', async (t) => {
      const { handle, written } = await open(t, driver);
      const table = pgTable('written', { id: textColumn() });
      const row = { id: sql.placeholder('id') };
      await handle(async (tx) => {
        const write = await tx.transaction(async (inner) => inner.insert(table).values(row).prepare('write'));
        const failing = () => write.execute({ id: 'undone' }).then(LATE_STEPS.fails);
        await assert.rejects(tx.transaction(failing), /the step failed/);
        await tx.transaction(() => write.execute({ id: 'kept' }));
      });
      assert.deepEqual(await written(), ['kept']);
    });

    it('a late step that never ends fails the attempt, even if the last wait for it fails', async (t) => {
      const logQuery = t.mock.fn((text) => assert.notEqual(text, 'select 1'));
      const { handle, written } = await open(t, driver, 1, { logQuery });
      let leftover;
      const hang = (tx) => {
        leftover = tx;
        return signal();
      };
      await assert.rejects(handle(givingUp(1, hang)), UNFINISHED);
      assert.ok(logQuery.mock.calls.some(({ error }) => error));
      await assert.rejects(insert(leftover, 'late'), ({ cause }) => /handler has returned/.test(cause));
      assert.deepEqual(await written(), []);
    });

    it('a late step fails the attempt if the rollback of another has undone a part of it', async (t) => {
      const { handle, written } = await open(t, driver);
      const [started, wrote, returned] = [signal(), signal(), signal()];
      const handler = async (tx) => {
        const late = tx.transaction(async (inner) => {
          await started;
          await insert(inner, 'half');
          wrote.send();
          await returned;
        });
        late.catch(ignore);
        const failing = () => {
          started.send();
          return wrote.then(LATE_STEPS.fails);
        };
        await assert.rejects(tx.transaction(failing), /the step failed/);
        setImmediate().then(returned.send);
      };
      await assert.rejects(handle(handler), OVERLAPPED);
      assert.deepEqual(await written(), []);
    });

    it('a late step that fails without a listener fails the attempt, and not the process', async (t) => {
      const { handle } = await open(t, driver);
      const handler = (tx) => void tx.transaction(LATE_STEPS.fails);
      await assert.rejects(handle(handler), NOT_AWAITED);
    });

    it("deliver reports a late step, also in the test's transaction", async (t) => {
      const { db, written } = await open(t, driver);
      const handler = (_, tx) => givingUp(1, LATE_STEPS.fails)(tx);
      const check = (it) =>
        assert.rejects(deliver(withDrizzle(it), 'nested', message(), handler), NOT_AWAITED);
      await check(db);
      await db.transaction((tx) => check(tx).then(() => insert(tx, 'test')));
      assert.deepEqual(await written(), ['test']);
    });

    it('a message with a late step is deferred until an attempt awaits the step', async (t) => {
      const { db, written } = await open(t, driver);
      const options = { database: withDrizzle(db), attempts: 1, logger: { warn() {} } };
      const processor = new SteppedProcessor(randomUUID(), options);
      const handler = (_, tx) => givingUp(1, LATE_STEPS.fails)(tx);
      assert.equal(await processor.process(message(), handler), 'deferred');
      await db.execute(
        sql`select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = ${processor.inbox.consumer}`,
      );
      assert.equal(await processor.runDue((_, tx) => tx.transaction((inner) => insert(inner, 'kept'))), 1);
      assert.deepEqual(await written(), ['kept']);
    });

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

it('Postgres.js fails an attempt whose handler aborts a step and does not await it', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, abort] = [signal(), new AbortController()];
  const step = async (tx) => {
    await insert(tx, 'half');
    started.send();
    await setTimeout(60_000, null, { signal: abort.signal });
  };
  const handler = async (tx) => {
    await insert(tx, 'own');
    await Promise.race([tx.transaction(step), started]);
    abort.abort();
  };
  await assert.rejects(handle(handler), ROLLED_BACK);
  assert.deepEqual(await written(), []);
});

it('Postgres.js fails an attempt whose step is aborted during a statement', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const [started, abort] = [signal(), new AbortController()];
  const step = async (tx) => {
    await insert(tx, 'half');
    started.send();
    await tx.execute('select pg_sleep(0.1)');
    abort.signal.throwIfAborted();
  };
  const handler = async (tx) => {
    await Promise.race([tx.transaction(step), started]);
    await setTimeout(1); // The driver has then sent the statement.
    abort.abort();
  };
  await assert.rejects(handle(handler), ROLLED_BACK);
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

it('Postgres.js commits a late step that recovers from the failure of a step inside it', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const recover = async (tx) => {
    const undo = (inner) => insert(inner, 'undone').then(() => inner.execute('select 1 / 0'));
    await assert.rejects(nest(tx, 2, undo), /1 \/ 0/);
    await insert(tx, 'rest');
  };
  assert.equal(await handle(givingUp(1, recover)), 'process');
  assert.deepEqual(await written(), ['half', 'own', 'rest']);
});

it("Postgres.js fails an attempt if a late step recovers from a rollback of the handler's row", async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const started = signal();
  const handler = async (tx) => {
    const returned = started.then(() => insert(tx, 'own'));
    const failing = () => {
      started.send();
      return returned.then(() => setImmediate()).then(LATE_STEPS.fails);
    };
    tx.transaction((outer) => outer.transaction(failing).catch(ignore));
    await returned;
  };
  await assert.rejects(handle(handler), OVERLAPPED);
  assert.deepEqual(await written(), []);
});

it('Postgres.js commits a late step whose last statement follows one that outlasts the wait', async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const finish = (tx) => tx.execute('select pg_sleep(1.2)').then(() => insert(tx, 'rest'));
  assert.equal(await handle(givingUp(1, finish)), 'process');
  assert.deepEqual(await written(), ['half', 'own', 'rest']);
});

it('Postgres.js fails an attempt whose late step polls for ever', { timeout: 120_000 }, async (t) => {
  const { handle, written } = await open(t, 'Postgres.js');
  const poll = async (tx) => {
    for (;;) await tx.execute('select pg_sleep(0.05)');
  };
  const handler = (tx) => Promise.race([tx.transaction(poll), insert(tx, 'own')]);
  await assert.rejects(handle(handler), UNFINISHED);
  assert.deepEqual(await written(), []);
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

it("the handler's error stands, and its connection is freed, if Drizzle cannot release that", async (t) => {
  const { handle } = await open(t, 'pg', 2);
  const release = t.mock.fn(() => assert.fail('the clean-up failed'));
  const handler = async (tx) => {
    tx.session.client.release = release;
    throw new PoisonError('a bad row');
  };
  await assert.rejects(handle(handler), { reason: 'poison', message: 'a bad row' });
  assert.equal(release.mock.callCount(), 1);
  assert.equal(await handle(ignore), 'process');
});

it('pg fails an attempt whose late step writes after a step inside it has ended', async (t) => {
  const { handle, written } = await open(t, 'pg');
  const wrote = signal();
  const reserve = async (tx) => {
    await insert(tx, 'reserved');
    wrote.send();
    await setTimeout(20);
  };
  const step = (tx) => tx.transaction(reserve).then(() => insert(tx, 'paid'), ignore);
  const handler = (tx) => Promise.race([tx.transaction(step), wrote]);
  await assert.rejects(handle(handler), UNFINISHED);
  assert.deepEqual(await written(), []);
});

it('pg commits a late step that ends with a step inside it', async (t) => {
  const { handle, written } = await open(t, 'pg');
  await handle(givingUp(3, ignore));
  assert.deepEqual(await written(), ['half', 'own']);
});

/** Returns a handler that leaves two steps open. The second one awaits the first, and then calls `finish`. */
const awaitingAnother = (finish) => async (tx) => {
  const [wroteA, wroteB] = [signal(), signal()];
  const first = tx.transaction(async (inner) => {
    await insert(inner, 'a').then(wroteA.send);
    await wroteB.then(() => setTimeout(20));
  });
  await wroteA;
  const second = async (inner) => {
    await insert(inner, 'b').then(wroteB.send);
    await finish(first, inner);
  };
  await Promise.race([tx.transaction(second), wroteB]);
};

it('pg commits a late step that only awaits another one', async (t) => {
  const { handle, written } = await open(t, 'pg');
  await handle(awaitingAnother((first) => first));
  assert.deepEqual(await written(), ['a', 'b']);
});

it('pg fails an attempt whose late step writes only if another one succeeds', async (t) => {
  const { handle, written } = await open(t, 'pg');
  const finish = (first, inner) => first.then(() => insert(inner, 'paid'), ignore);
  await assert.rejects(handle(awaitingAnother(finish)), UNFINISHED);
  assert.deepEqual(await written(), []);
});

it('pg commits two late steps if the parent of one has ended', async (t) => {
  const { handle, written } = await open(t, 'pg');
  const [wroteA, wroteB] = [signal(), signal()];
  const step = (id, wrote, end) => (inner) => insert(inner, id).then(wrote.send).then(end);
  const pause = () => wroteB.then(() => setTimeout(20));
  await handle(async (tx) => {
    let first;
    await tx.transaction((parent) => {
      first = parent.transaction(step('a', wroteA, pause)).catch(ignore);
      return wroteA;
    });
    tx.transaction(step('b', wroteB, () => first)).catch(ignore);
    await wroteB;
  });
  assert.deepEqual(await written(), ['a', 'b']);
});

it('pg keeps a write that is started together with a step that rolls back', async (t) => {
  const { handle, written } = await open(t, 'pg');
  const failing = (tx) => assert.rejects(tx.transaction(LATE_STEPS.fails), /the step failed/);
  await handle((tx) => Promise.all([Promise.resolve(insert(tx, 'own')), failing(tx)]));
  assert.deepEqual(await written(), ['own']);
});

it('pg retries a handler whose failing step has abandoned a step inside it', async (t) => {
  const { handle, written } = await open(t, 'pg', 2);
  const call = t.mock.fn(async () => {});
  call.mock.mockImplementationOnce(LATE_STEPS.fails);
  const outer = (tx) => Promise.all([tx.transaction(LATE_STEPS.writes), call()]);
  assert.equal(await handle((tx) => tx.transaction(outer).catch(() => setTimeout(50))), 'process');
  assert.deepEqual([call.mock.callCount(), await written()], [2, ['late']]);
});

// orms.mjs does the same with pg.
const pool = new pg.Pool({ connectionString: url });
after(() => pool.end());
testTimeLimit('Postgres.js', {
  pool,
  query: async (tx, text) => tx.execute(text),
  connect(t) {
    const db = DRIVERS['Postgres.js']();
    t.after(() => db.$client.end());
    return { database: withDrizzle(db) };
  },
});
