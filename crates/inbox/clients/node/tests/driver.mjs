// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour.

import { once } from 'node:events';
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import { consume, PoisonError, Status } from 'postrider';

const { env } = process;
const stop = new AbortController();

/** @type {import('postrider').Handler} */
async function handle(message, database) {
  const { id, type, headers, body, correlationId, exchange, routingKey } = message;
  if (type === 'echo') {
    const dump = inspect(message, { depth: null, breakLength: Infinity, compact: true });
    console.log(`seen ${id} exchange=${exchange} routing_key=${routingKey} ${dump}`);
  }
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
  await write().finally(() => {
    if (type !== 'echo') return;
    body.fill(1);
    headers.changed = true;
    for (const value of Object.values(headers)) if (value?.['!']) value.value = 0;
  });
  if (type === 'query') for (const statement of String(body).split('\n')) await database.query(statement);
  if (type === 'call') await once(connect(Number(body), '127.0.0.1').resume(), 'close');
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

/** @returns {Promise<{ shutdown(): Promise<void> }>} */
async function serveMetrics(/** @type {number} */ port) {
  const { metrics } = await import('@opentelemetry/api');
  const { PrometheusExporter } = await import('@opentelemetry/exporter-prometheus');
  const { MeterProvider } = await import('@opentelemetry/sdk-metrics');
  const provider = new MeterProvider({ readers: [new PrometheusExporter({ host: '127.0.0.1', port })] });
  metrics.setGlobalMeterProvider(provider);
  return provider;
}

const status = new Status();
let printed = '';
setInterval(() => {
  const line = status.ready ? 'status ready' : `status ${status.reason}: ${status.detail}`;
  if (line !== printed) console.log(line);
  printed = line;
}, 50).unref();

const provider = env.METRICS_PORT ? await serveMetrics(Number(env.METRICS_PORT)) : undefined;
process.on('SIGTERM', () => stop.abort());
process.once('beforeExit', () => console.log('driver stopped'));
await consume({ consumer: 'report-worker', checkSequence: true }, handle, {
  queue: env.QUEUE,
  databaseUrl: env.DATABASE_URL,
  amqpUrl: env.AMQP_URL,
  prefetch: Number(env.PREFETCH) || undefined,
  retryForMs: Number(env.RETRY_FOR_MS) || undefined,
  partitions: Number(env.PARTITIONS) || undefined,
  handlerTimeoutMs: Number(env.HANDLER_TIMEOUT_MS) || undefined,
  statementTimeoutMs: Number(env.STATEMENT_TIMEOUT_MS) || undefined,
  status,
  workers: Number(env.WORKERS),
  batchSize: Number(env.BATCH_SIZE),
  batchWaitMs: Number(env.BATCH_WAIT_MS),
  signal: stop.signal,
  onOutcome: ({ id, type }, outcome) => type === 'placed' || console.log('outcome', id, outcome),
});
await provider?.shutdown();
