// Runs the table of decisions that all libraries share. It needs no server.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { metrics } from '@opentelemetry/api';
import { Job } from '../dist/handling/job.js';
import { Runner } from '../dist/handling/runner.js';
import { Health, Status } from '../dist/telemetry/status.js';

const cases = JSON.parse(readFileSync(new URL('../../../tests/decisions.json', import.meta.url)));

/** Installs a meter that lists the counters that grow, and sums up the gauges. */
function recordMetrics(counted, gauges) {
  const meter = {
    createCounter: (name) => ({
      add: (amount) => amount && counted.push(name.replace('postrider_inbox_', '')),
    }),
    createUpDownCounter: (name) => ({ add: (amount) => gauges.set(name, (gauges.get(name) ?? 0) + amount) }),
    createHistogram: () => ({}),
  };
  metrics.disable();
  metrics.setGlobalMeterProvider({ getMeter: () => meter });
}

function observe({ history, times = 1, result, in_place: inPlace, sqlstate, retry = 1 }, mode) {
  const [outcomes, levels, counted, gauges] = [[], [], [], new Map()];
  recordMetrics(counted, gauges);
  const log = (level) => (line) => line.includes('onOutcome failed') || levels.push(level);
  const runner = new Runner({ consumer: 'c' }, assert.fail, {
    attempts: 12,
    logger: { debug: log('debug'), warn: log('warning'), error: log('error') },
    onOutcome(_, outcome) {
      outcomes.push(outcome);
      throw new Error('an error of the callback must change nothing');
    },
  });
  const status = new Status();
  runner.reporter.health = new Health(status, runner.reporter.metrics);
  runner.reporter.health.clear('starting');
  const taken = mode === 'retry' ? { number: '1', attempt: `${retry}` } : undefined;
  const headers = inPlace ? {} : { aggregate_type: 'order', aggregate_id: '42' };
  const job = new Job({ id: 'E-1', body: Buffer.alloc(0), headers }, taken);
  const details = { text: 'out of stock', error: { severity: 'ERROR', code: sqlstate } };
  for (const kind of Array(times).fill(history).flat()) runner.decide(job, { kind, ...details });
  for (const list of [outcomes, levels, counted]) list.length = 0;

  runner.decide(job, { kind: result, ...details });
  assert.equal(gauges.get('postrider_inbox_connected'), Number(status.reason !== 'database'));
  const observed = {
    step: job.step.action,
    reason: job.step.reason,
    pause_ms: job.step.pauseMs,
    alone: job.alone,
    status: status.reason,
    outcome: outcomes.join(' '),
    log: levels.join(' '),
    metrics: counted.length > 0 && counted.sort(),
  };
  return Object.fromEntries(Object.entries(observed).filter(([, value]) => value));
}

for (const row of cases.filter(({ rust }) => !rust)) {
  for (const mode of row.modes) {
    test(`${row.name} (${mode})`, () => assert.deepEqual(observe(row, mode), row.expect));
  }
}
