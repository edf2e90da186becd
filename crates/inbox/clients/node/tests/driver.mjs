// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour.

import { consume, PoisonError, Processor } from 'postrider';

const { env } = process;

async function handle({ id, type, headers, body }, database) {
  if (type === 'poison') throw new PoisonError('unknown product');
  if (type === 'panic') throw 'not storable: \0 \udcff';
  await database.query('select handle($1, $2, $3, $4)', [id, type, headers.tenant, body]);
  if (type === 'swallow') await database.query('select 1 / 0').catch(() => {});
  if (type === 'rollback') await database.query('rollback');
}

if (env.WITHOUT_INBOX) {
  Processor.prototype.process = async function (message, handler) {
    await this.client.query('begin');
    await handler(message, this.client);
    await this.client.query('commit');
  };
}

const stop = new AbortController();
process.on('SIGTERM', () => stop.abort());
process.once('beforeExit', () => console.log('driver stopped'));
await consume({ consumer: 'report-worker', checkSequence: true }, handle, {
  queue: env.QUEUE,
  databaseUrl: env.DATABASE_URL,
  amqpUrl: env.AMQP_URL,
  prefetch: Number(env.PREFETCH),
  attempts: 3,
  earlyWaitMs: Number(env.EARLY_WAIT_MS),
  signal: stop.signal,
});
