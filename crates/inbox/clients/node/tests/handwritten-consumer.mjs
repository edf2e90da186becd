// A consumer without the library, with one transaction for each message. It is the baseline of the benchmark.

import { connect } from 'amqplib';
import pg from 'pg';

const PREFETCH = 64;
const ACKNOWLEDGE_WITHIN_MS = 200;

/** Sends BEGIN and the claim with one Sync. The pipeline mode of pg would make the server answer each separately. */
class Claim extends pg.Query {
  name = 'claim';

  /** @param {pg.Connection} connection */
  prepare(connection) {
    connection.bind({ statement: 'begin' });
    connection.execute();
    super.prepare(connection);
  }
}

const { env } = process;
const database = new pg.Client(env.DATABASE_URL);
await database.connect();
await database.query({ name: 'begin', text: 'begin' });
await database.query('rollback');
const broker = await connect(env.AMQP_URL, { noDelay: true });
const channel = await broker.createChannel();

/** @type {(id: string) => Promise<boolean>} */
function beginAndClaim(id) {
  const text = 'insert into handwritten_inbox values ($1) on conflict do nothing';
  return new Promise((resolve, reject) => {
    const done = (error, results) => (error ? reject(error) : resolve(results[1].rowCount === 1));
    database.query(new Claim(text, [id], done));
  });
}

/** @type {import('amqplib').ConsumeMessage[]} */
const waiting = [];
/** @type {import('amqplib').ConsumeMessage[]} */
const committed = [];
let wake = () => {};

function acknowledge() {
  if (committed.length > 0) channel.ack(committed.at(-1), true);
  committed.length = 0;
}

setInterval(acknowledge, ACKNOWLEDGE_WITHIN_MS);
await channel.prefetch(PREFETCH);
await channel.consume(env.QUEUE, (message) => {
  if (!message) throw new Error('RabbitMQ cancelled the consumer');
  waiting.push(message);
  wake();
});

for (;;) {
  if (waiting.length === 0) {
    await new Promise((resolve) => {
      wake = resolve;
    });
  }
  const message = waiting.shift();
  const { messageId, type, headers, correlationId } = message.properties;
  if (await beginAndClaim(messageId)) {
    const values = [messageId, type, headers?.tenant, message.content, correlationId];
    await database.query('select handle($1, $2, $3, $4, $5)', values);
  }
  await database.query('commit');
  if (committed.push(message) >= PREFETCH / 2) acknowledge();
}
