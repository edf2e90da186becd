// Example consumer: counts each message of a queue once, however often it is delivered.
//
//     npm ci && DATABASE_URL=postgres://… AMQP_URL=amqp://… node worker.mjs QUEUE
//
// A message that fails is retried for three days.

import { consume } from 'postrider';

/** @type {import('postrider').Handler} */
async function work(_message, database) {
  await database.query("update report set counter = counter + 1 where id = 'daily'");
}

const stop = new AbortController();
process.on('SIGTERM', () => stop.abort());

await consume('report-worker', work, {
  queue: process.argv[2],
  databaseUrl: process.env.DATABASE_URL,
  amqpUrl: process.env.AMQP_URL,
  // Use more workers than the failures per second times the seconds that a failing attempt takes.
  workers: 8,
  signal: stop.signal,
  logger: { debug: console.log, warn: console.log },
});
