// Runs the table of routes that all libraries share.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { withOriginalRoute } from '../dist/model/route.js';

const cases = JSON.parse(readFileSync(new URL('../../../tests/routes.json', import.meta.url)));

const receive = (headers, exchange, routingKey) =>
  withOriginalRoute({ id: 'E-1', type: '', body: Buffer.alloc(0), headers, exchange, routingKey });

for (const { name, delivered, headers, expect } of cases) {
  test(name, () => {
    let message = receive(headers, ...delivered);
    const seen = [message, receive(headers, message.exchange, message.routingKey)];
    for (const queue of ['reports', 'elsewhere']) {
      const parked = {
        inbox_parked_queue: 'reports',
        inbox_parked_message_id: message.id,
        inbox_parked_exchange: message.exchange,
        inbox_parked_routing_key: message.routingKey,
      };
      message = receive({ ...message.headers, ...parked }, '', queue);
      seen.push(message);
    }
    const routes = seen.map(({ exchange, routingKey }) => [exchange, routingKey]);
    assert.deepEqual(routes, Array(4).fill(expect));
  });
}
