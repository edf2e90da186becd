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
    const message = receive(headers, ...delivered);
    for (const { exchange, routingKey } of [
      message,
      receive(headers, message.exchange, message.routingKey),
    ]) {
      assert.deepEqual([exchange, routingKey], expect);
    }
  });
}
