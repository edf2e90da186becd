// Runs the watchdog's table, which all libraries share. It needs no server.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { judge, mustResign } from '../dist/deadlines/judge.js';
import { callSetup, limitsOf } from '../dist/deadlines/setup.js';

const table = JSON.parse(readFileSync(new URL('../../../tests/deadlines.json', import.meta.url)));
const DEADLINE_MS = 35_000;

for (const row of table.judge) {
  for (const phase of row.phases) {
    const situation = { answered: false, ended: false, stopping: false, ...row, phase };
    test(`${row.name} (${phase})`, () => assert.equal(judge(situation), row.expect));
  }
}

for (const {
  name,
  unable_s: seconds,
  holds,
  partitions = false,
  alone = false,
  expect,
  ...row
} of table.resign) {
  const { joined_ago_s: joined = Infinity, redelivered_ago_s: redelivered = Infinity } = row;
  const peers = {
    partitions,
    alone,
    joinedAgoMs: joined * 1000,
    redeliveredAgoMs: redelivered * 1000,
  };
  test(name, () => assert.equal(mustResign(seconds * 1000, DEADLINE_MS, holds, peers), expect));
}

test('the statements are those of all libraries', () => {
  const limits = limitsOf({});
  const fill = (text) => text.replaceAll('{S}', '30000').replace('{LOCK}', '3000');
  assert.equal(callSetup(limits, 3000, true)[1], fill(table.call_setup));
  assert.equal(callSetup(limits, 3000, false)[1], fill(table.call_setup + table.call_without_proof));
});

test("a statement timeout of 0 means the handler's limit", () => {
  const expected = { handlerMs: 90_000, statementMs: 90_000, deadlineMs: 95_000 };
  assert.deepEqual(limitsOf({ statementTimeoutMs: 0, handlerTimeoutMs: 90_000 }), expected);
});
