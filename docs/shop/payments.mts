// The payments service: charges the card when an order is placed, and refunds it when the order is cancelled.

import { createServer } from 'node:http';
import type { ClientBase } from 'pg';
import { consume, emit, type Handler, PoisonError, Status } from 'postrider';

const { DATABASE_URL = '', AMQP_URL = '', CARDS_PORT, PAYMENTS_PORT } = process.env;

const handle: Handler = async ({ type, headers, body }, db) => {
  if (type !== 'placed' && type !== 'cancelled') return;
  const order = String(headers.aggregate_id);
  const payload = JSON.parse(body.toString());
  switch (`${type} ${headers.event_version}`) {
    case 'placed 1':
      return charge(db, order, Math.round(payload.euros * 100));
    case 'placed 2':
      return charge(db, order, payload.cents);
    case 'cancelled 1':
      return refund(db, order);
    default:
      throw new PoisonError(`unknown version ${headers.event_version} of ${type}`);
  }
};

async function charge(db: ClientBase, order: string, cents: number): Promise<void> {
  const paid = await callCards(`charge-${order}`, cents);
  await db.query('insert into payments values ($1, $2, $3)', [order, cents, paid ? 'paid' : 'declined']);
  if (!paid) return;
  await emit(db, { aggregateType: 'payment', aggregateId: order, eventType: 'received', payload: { cents } });
}

async function refund(db: ClientBase, order: string): Promise<void> {
  const update = "update payments set status = 'refunded' where order_id = $1 and status = 'paid'";
  const [payment] = (await db.query(`${update} returning cents`, [order])).rows;
  if (payment && !(await callCards(`refund-${order}`, Number(payment.cents)))) {
    throw new PoisonError('the card service declined the refund');
  }
}

/** Returns false if the card is declined, and throws if the service does not work. */
async function callCards(key: string, cents: number): Promise<boolean> {
  if (cents === 0) return true;
  const url = `http://127.0.0.1:${CARDS_PORT}/${encodeURIComponent(key)}`;
  const { ok, status } = await fetch(url, {
    method: 'PUT',
    body: `${cents}`,
    signal: AbortSignal.timeout(3000),
  });
  if (!ok && status !== 402) throw new Error(`the card service answered ${status}`);
  return ok;
}

const status = new Status();
const probe = createServer((_, response) => {
  response.writeHead(status.ready ? 200 : 503);
  response.end(status.ready ? 'ready' : `${status.reason}: ${status.detail}`);
});
probe.listen(Number(PAYMENTS_PORT), '127.0.0.1').unref();

const stop = new AbortController();
process.on('SIGTERM', () => stop.abort());
await consume('payments', handle, {
  queue: 'payments',
  databaseUrl: DATABASE_URL,
  amqpUrl: AMQP_URL,
  status,
  signal: stop.signal,
});
