// Runs the table of URLs that all libraries share. It connects to none of them.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { inspect } from 'node:util';
import pg from 'pg';
import { parseAmqpUrls, parseDatabaseUrl } from '../dist/urls.js';

const table = JSON.parse(readFileSync(new URL('../../../tests/urls.json', import.meta.url)));
for (const name of Object.keys(process.env)) if (name.startsWith('PG')) delete process.env[name];

/** @type {(rows: any[], parse: (url: string) => any, check: (parsed: any, row: any) => void) => void} */
function run(rows, parse, check) {
  for (const row of rows) {
    test(row.url, () => {
      let parsed;
      try {
        parsed = parse(row.url);
      } catch (error) {
        assert.ok(
          error.message.toLowerCase().includes(row.refused ?? row.may_refuse ?? assert.fail(error)),
          error,
        );
        assert.doesNotMatch(inspect(error), /s3cret/);
        return;
      }
      assert.equal(row.refused, undefined);
      check(parsed, row);
    });
  }
}

run(table.postgres, parseDatabaseUrl, (target, { hosts, user, password, database, options = {} }) => {
  const all = target.hosts.map((host) => new pg.Client(host).connectionParameters);
  assert.deepEqual(
    all.map((it) => [it.host, it.port, it.user, it.password, it.database]),
    hosts.map((host) => [...host, user, password, database ?? user]),
  );
  const actual = {
    ...all[0],
    sslmode: all[0].ssl ? 'verify-full' : 'disable',
    target_session_attrs: target.sessionAttrs,
    connect_timeout: `${target.connectTimeoutMs / 1000}`,
    channel_binding: target.requiresChannelBinding && 'require',
  };
  // pg always verifies the certificate, and the error of a connection then says so.
  if (target.tlsHint && all[0].ssl) actual.sslmode = 'require';
  for (const [name, value] of Object.entries(options)) assert.equal(actual[name], value, name);
});

run(table.amqp, parseAmqpUrls, (brokers, row) => {
  const actual = brokers.map(({ address, servername }) => ({
    host: address.hostname,
    port: address.port,
    user: address.username,
    password: address.password,
    vhost: decodeURIComponent(address.vhost),
    tls: address.protocol === 'amqps',
    heartbeat: address.heartbeat,
    server_name_indication: servername,
  }));
  assert.deepEqual(
    actual,
    row.brokers.map((it) => ({ heartbeat: 8, server_name_indication: undefined, ...it })),
  );
});
