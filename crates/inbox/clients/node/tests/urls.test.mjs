// Runs the table of URLs that all libraries share. It connects to none of them.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { inspect } from 'node:util';
import pg from 'pg';
import { parseAmqpUrls } from '../dist/broker/url.js';
import { parseDatabaseUrl } from '../dist/database/url.js';

const table = JSON.parse(readFileSync(new URL('../../../tests/urls.json', import.meta.url)));
for (const name of Object.keys(process.env)) if (name.startsWith('PG')) delete process.env[name];

/** What the library must go on refusing, although it ignores the same parameters elsewhere. */
const REFUSED = {
  postgres: [
    { url: 'postgres://app:s3cret@/shop?hostaddr=127.0.0.1', refused: 'hostaddr' },
    { url: 'postgres://app:s3cret@%2Frun/shop?requirepeer=postgres', refused: 'requirepeer' },
    { url: 'postgres://app:s3cret@db/shop?requiressl=1', refused: 'requiressl' },
    { url: 'postgres://app:s3cret@db/shop?sslmode=require&sslcrl=root.crl', refused: 'sslcrl' },
    { url: 'postgres://app:s3cret@db/shop?sslcertmode=require', refused: 'sslcertmode' },
  ],
  amqp: [],
};

/** @type {(kind: 'postgres' | 'amqp', parse: (url: string) => any, check: (parsed: any, row: any) => void) => void} */
function run(kind, parse, check) {
  const tolerated = table.tolerated[kind].filter((row) => row.libraries.includes('typescript'));
  for (const row of [...table[kind], ...tolerated, ...REFUSED[kind]]) {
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
      const warnings = [parsed].flat().flatMap((it) => it.warnings);
      assert.doesNotMatch(warnings.join(), /s3cret/);
      if (row.warns) assert.ok(warnings.join().includes(row.warns), warnings.join());
      else if (!row.may_refuse) assert.deepEqual(warnings, []);
      check(parsed, row);
    });
  }
}

run('postgres', parseDatabaseUrl, (target, { hosts, user, password, database, options = {} }) => {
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

test('TLS is only preferred if nothing chooses a mode', (t) => {
  const prefers = (query) => parseDatabaseUrl(`postgres://app@db/shop${query}`).prefersTls;
  assert.equal(prefers(''), true);
  for (const query of ['?sslmode=disable', '?sslmode=verify-full', '?ssl=true', '?sslrootcert=system'])
    assert.equal(prefers(query), false, query);
  t.after(() => delete process.env.PGSSLMODE);
  process.env.PGSSLMODE = 'verify-full';
  assert.equal(prefers(''), false);
});

run('amqp', parseAmqpUrls, (brokers, row) => {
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
