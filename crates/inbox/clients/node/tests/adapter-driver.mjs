// The consumer that the traffic scenario runs for an adapter. Its argument is the name of the adapter.
// tests/clients/conformance/poolers.rs describes the variable POOLED_DRIVER.

import { setTimeout as sleep } from 'node:timers/promises';
import { consume, Status, withDrizzle, withPrisma } from 'postrider';

const { env } = process;
const workers = Number(env.WORKERS);
const connection = {
  connectionString: env.DATABASE_URL,
  max: 2 * workers + 1,
  connectionTimeoutMillis: 10_000,
};

/**
 * @typedef {object} Orm
 * @property {import('postrider').Database<any>} database
 * @property {(tx: any) => (text: TemplateStringsArray, ...values: unknown[]) => Promise<unknown>} execute
 * @property {() => Promise<{ id: number }[]>} request The statement of the neighbour that shares the pool.
 */

/** @returns {Promise<Orm>} */
async function prisma() {
  const { PrismaPg } = await import('@prisma/adapter-pg');
  const { PrismaClient } = await import('@prisma/client');
  const client = new PrismaClient({ adapter: new PrismaPg(connection) });
  return {
    database: withPrisma(client),
    execute:
      (tx) =>
      (...template) =>
        tx.$executeRaw(...template),
    request: () => client.$queryRaw`select serve_request(0.1) as id`,
  };
}

/** @returns {Promise<Orm>} */
async function prisma8() {
  const { default: postgres } = await import('@prisma/orm-postgres/runtime');
  const { contract } = await import('./contract.mjs');
  const pool = new (await import('pg')).Pool(connection);
  return {
    database: withPrisma(postgres({ contract, pg: pool })),
    // Prisma 8 cannot bind a null without knowing its type.
    execute:
      (tx) =>
      (text, ...values) =>
        tx.execute(
          tx.raw
            .sql(text, ...values.map((value) => value ?? ''))
            .affectedCount()
            .build(),
        ),
    request: async () => (await pool.query('select serve_request(0.1) as id')).rows,
  };
}

/** @returns {Promise<Orm>} */
async function drizzle() {
  const { sql } = await import('drizzle-orm');
  const isPostgresJs = env.POOLED_DRIVER === 'postgres-js';
  const orm = await import(isPostgresJs ? 'drizzle-orm/postgres-js' : 'drizzle-orm/node-postgres');
  const db = orm.drizzle({
    connection: isPostgresJs
      ? { url: env.DATABASE_URL, max: connection.max, prepare: false, fetch_types: false }
      : connection,
  });
  return {
    database: withDrizzle(db),
    execute:
      (tx) =>
      (...template) =>
        tx.execute(sql(...template)),
    request: () =>
      db.execute('select serve_request(0.1) as id').then(
        (result) => result.rows ?? result,
        (error) => Promise.reject(error.cause ?? error),
      ),
  };
}

const { database, execute, request } = await { prisma, prisma8, drizzle }[process.argv[2]]();

/** @type {import('postrider').Handler<unknown>} */
async function handle({ id, type, headers, body, correlationId }, tx) {
  await execute(
    tx,
  )`select handle(${id}, ${type}, ${headers.tenant ?? null}, ${body}, ${correlationId ?? null})`;
}

/** tests/clients/neighbour.rs describes what this prints. */
async function serveRequests() {
  for (;;) {
    await request().then(
      ([{ id }]) => console.log(`request stored ${id}`),
      (error) => console.log(`request failed ${String(error).replaceAll('\n', ' ')}`),
    );
    await sleep(100);
  }
}

void serveRequests();

const status = new Status();
let printed = '';
setInterval(() => {
  const line = status.ready ? 'status ready' : `status ${status.reason}: ${status.detail}`;
  if (line !== printed) console.log(line);
  printed = line;
}, 50);

const stop = new AbortController();
process.on('SIGTERM', () => stop.abort());
await consume({ consumer: 'report-worker', checkSequence: true }, handle, {
  queue: env.QUEUE,
  database,
  amqpUrl: env.AMQP_URL,
  prefetch: Number(env.PREFETCH) || undefined,
  retryForMs: Number(env.RETRY_FOR_MS) || undefined,
  partitions: Number(env.PARTITIONS) || undefined,
  handlerTimeoutMs: Number(env.HANDLER_TIMEOUT_MS) || undefined,
  statementTimeoutMs: Number(env.STATEMENT_TIMEOUT_MS) || undefined,
  status,
  workers,
  batchSize: Number(env.BATCH_SIZE),
  batchWaitMs: Number(env.BATCH_WAIT_MS),
  signal: stop.signal,
  onOutcome: ({ id, type }, outcome) => type === 'placed' || console.log('outcome', id, outcome),
});
// When pg's pool retires an idle connection to a silent server, the socket stays open and keeps the process alive.
process.stdout.write('driver stopped\n', () => process.exit());
