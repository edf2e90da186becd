// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour.

import { setTimeout as sleep } from 'node:timers/promises';
import { consume, PoisonError } from 'postrider';

const { env } = process;
const stop = new AbortController();

/** @type {import('postrider').Handler} */
async function handle({ id, type, headers, body, correlationId }, database) {
  if (type === 'poison') throw new PoisonError('unknown product');
  if (type === 'panic') throw 'not storable: \0 \udcff';
  const write = () =>
    database.query('select handle($1, $2, $3, $4, $5)', [id, type, headers.tenant, body, correlationId]);
  if (type === 'late') {
    const late = sleep(50).then(write);
    await Promise.all([
      late.finally(() => console.log('late', id)),
      Promise.reject(new Error('one step failed')),
    ]);
  }
  if (type === 'restart') await database.query('rollback');
  await write();
  if (type === 'busy') await sleep(Number(body));
  if (type === 'swallow') await database.query('select 1 / 0').catch(() => {});
  if (type === 'rollback') await database.query('rollback');
  if (type === 'crash') process.exit(1);
  if (type === 'sleep') await sleep(Number(body), undefined, { signal: stop.signal });
  if (type === 'commit') {
    await database.query('commit').catch(() => {});
    throw new Error('the second half failed');
  }
}

process.on('SIGTERM', () => stop.abort());
process.once('beforeExit', () => console.log('driver stopped'));
await consume({ consumer: 'report-worker', checkSequence: true }, handle, {
  queue: env.QUEUE,
  databaseUrl: env.DATABASE_URL,
  amqpUrl: env.AMQP_URL,
  prefetch: Number(env.PREFETCH),
  workers: Number(env.WORKERS),
  batchSize: Number(env.BATCH_SIZE),
  batchWaitMs: Number(env.BATCH_WAIT_MS),
  attempts: 3,
  earlyWaitMs: Number(env.EARLY_WAIT_MS),
  signal: stop.signal,
  onOutcome: ({ id, type }, outcome) => type === 'placed' || console.log('outcome', id, outcome),
});
