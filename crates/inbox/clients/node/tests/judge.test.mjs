// Runs the watchdog's table, which all libraries share. It needs no server.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { OBSERVE, TERMINATE } from '../dist/watchdog/heartbeats.js';
import { judge, mustResign } from '../dist/watchdog/judge.js';

const table = JSON.parse(readFileSync(new URL('../../../tests/watchdog.json', import.meta.url)));
const DEADLINE_MS = 35_000;

for (const row of table.judge) {
  for (const phase of row.phases) {
    const situation = { waiting: 'yes', traffic: true, answered: false, stopping: false, ...row, phase };
    test(`${row.name} (${phase})`, () => assert.equal(judge(situation), row.expect));
  }
}

for (const { name, unable_s: seconds, holds, partitions = false, expect, ...row } of table.resign) {
  const { joined_ago_s: joined = Infinity, redelivered_ago_s: redelivered = Infinity } = row;
  const peers = {
    partitions,
    joinedAgoMs: joined * 1000,
    redeliveredAgoMs: redelivered * 1000,
  };
  test(name, () => assert.equal(mustResign(seconds * 1000, DEADLINE_MS, holds, peers), expect));
}

test('the statements are those of all libraries', () => {
  assert.deepEqual([OBSERVE, TERMINATE], [table.observe.join('\n'), table.terminate.join('\n')]);
});
