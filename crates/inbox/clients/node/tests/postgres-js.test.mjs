import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { withDrizzle } from 'postrider';

/** Imitates Drizzle on Postgres.js, which rejects a transaction when its connection closes but lets it continue. */
function fakeDatabase() {
  const sent = [];
  const closing = new AbortController();
  const closed = new Promise((_, reject) => {
    closing.signal.onabort = () => reject(new Error('CONNECTION_CLOSED'));
  });
  const client = Object.assign(() => {}, { begin() {}, unsafe: async (text) => sent.push(text) });
  const transaction = {
    session: { client },
    async execute(text) {
      await this.session.client.unsafe(text);
    },
  };
  const finish = (work) =>
    work(transaction).then(
      () => client.unsafe('commit'),
      (error) => client.unsafe('rollback').then(() => Promise.reject(error)),
    );
  const database = { $client: client, transaction: (work) => Promise.race([finish(work), closed]) };
  return { run: withDrizzle(database), sent, close: () => closing.abort() };
}

test('a transaction of Postgres.js commits or rolls back while its connection is open', async () => {
  const { run, sent } = fakeDatabase();
  await run((tx) => tx.execute('insert'));
  await assert.rejects(
    run(() => Promise.reject(new Error('failed'))),
    /failed/,
  );
  assert.deepEqual(sent, ['insert', 'commit', 'rollback']);
});

for (const [ending, finish] of [
  ['fails at once', () => Promise.reject(new Error('CONNECTION_CLOSED'))],
  ['returns later', () => sleep(1)],
  ['sends another statement', (tx) => sleep(1).then(() => tx.execute('late'))],
]) {
  test(`Postgres.js sends nothing on a closed connection if the work ${ending}`, async () => {
    const { run, sent, close } = fakeDatabase();
    let finished;
    const work = async (tx) => {
      await tx.execute('insert');
      close();
      finished = finish(tx);
      await finished;
    };
    await assert.rejects(run(work), /CONNECTION_CLOSED/);
    await Promise.allSettled([finished]);
    await sleep(10);
    assert.deepEqual(sent, ['insert']);
  });
}
