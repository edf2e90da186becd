/** Reads AMQP URLs by RabbitMQ's rules. */

import { existsSync } from 'node:fs';
import { unescape as decode } from 'node:querystring';
import type { Options } from 'amqplib';
import { ignore, parsePort, refuse, type Supported, split, splitAddress } from '../model/url';

export interface Broker {
  address: Options.Connect;
  servername?: string;
  /** The paths of PEM files, by the name of their TLS option. */
  files: [option: string, path: string][];
  warnings: string[];
}

const AMQP_LOGIN: Supported = { auth_mechanism: ['plain', 'amqplain'] };
const AMQP_PREFERENCES: Supported = { ...AMQP_LOGIN, verify: ['verify_peer'] };
const AMQP_FILES = { ca: 'cacertfile', cert: 'certfile', key: 'keyfile' };

export function parseAmqpUrls(urls: string): Broker[] {
  return String(urls)
    .split(/,\s*(?=amqps?:\/\/)/)
    .map(parseAmqpUrl);
}

function parseAmqpUrl(url: string): Broker {
  const { scheme, login, authority, path, query } = split(url);
  if (!/^amqps?$/.test(scheme)) throw new TypeError('amqpUrl must start with amqp:// or amqps://');
  if (authority.includes(',')) {
    throw new TypeError('amqpUrl has several hosts in one URL: separate complete URLs with commas');
  }
  // Without a login in the URL, ignoring the mechanism would make the consumer log in as guest.
  if (!login.some(Boolean)) refuse('amqpUrl', query, AMQP_LOGIN);
  const warnings = ignore('amqpUrl', query, AMQP_PREFERENCES);
  const drop = (name: string, reason: string) => {
    query.delete(name);
    warnings.push(`${name} in amqpUrl is ignored: ${reason}`);
  };
  if (query.get('server_name_indication') === 'disable') {
    drop('server_name_indication', 'the certificate must name the host');
  }
  const identity = [AMQP_FILES.cert, AMQP_FILES.key].filter((name) => query.get(name));
  if (identity.some((name) => !existsSync(`${query.get(name)}`))) {
    for (const name of identity) drop(name, 'the client certificate or its key does not exist');
  }
  // With the default, amqplib detects a silent broker within 24 seconds.
  const heartbeat = Number.parseInt(query.get('heartbeat') || '8', 10);
  if (!(heartbeat >= 0 && heartbeat <= 65535)) {
    throw new TypeError('heartbeat in amqpUrl must be between 0 and 65535 seconds');
  }
  const [host, port] = splitAddress(authority);
  const [username, password] = login.some(Boolean) ? login.map((part) => decode(part)) : ['guest', 'guest'];
  const address = {
    ...Object.fromEntries(query), // amqplib has parameters of its own, such as frameMax.
    protocol: scheme,
    hostname: host || 'localhost',
    port: parsePort('amqpUrl', port) ?? (scheme === 'amqps' ? 5671 : 5672),
    username,
    password,
    vhost: path || '/', // amqplib decodes it.
    heartbeat,
  };
  const files = Object.entries(AMQP_FILES)
    .map(([option, name]): [string, string] => [option, query.get(name) ?? ''])
    .filter(([, file]) => file && scheme === 'amqps');
  return { address, servername: query.get('server_name_indication') ?? undefined, files, warnings };
}
