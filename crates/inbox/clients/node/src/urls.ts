/**
 * Reads connection URLs as libpq and RabbitMQ do, and refuses what pg and amqplib would silently ignore. No error
 * quotes a part of the URL, because a malformed one can have its password anywhere.
 */

import { unescape as decode } from 'node:querystring';
import type { Options } from 'amqplib';
import type { ClientConfig } from 'pg';

export interface DatabaseTarget {
  hosts: ClientConfig[];
  sessionAttrs?: 'read-write' | 'primary';
  isBalanced?: boolean;
  requiresChannelBinding?: boolean;
  connectTimeoutMs?: number;
  /** Explains a TLS error that libpq would not have had. */
  tlsHint?: string;
}

export interface Broker {
  address: Options.Connect;
  servername?: string;
  /** The paths of PEM files, by the name of their TLS option. */
  files: [option: string, path: string][];
}

/** The supported values of the parameters that affect the target or security. */
const POSTGRES_VALUES: Record<string, string[]> = {
  sslmode: ['disable', 'allow', 'prefer', 'require', 'verify-ca', 'verify-full', 'no-verify'],
  target_session_attrs: ['any', 'read-write', 'primary'],
  load_balance_hosts: ['disable', 'random'],
  channel_binding: ['disable', 'prefer', 'require'],
  gssencmode: ['disable', 'prefer'],
  // Node.js requires TLS 1.2 by default.
  ssl_min_protocol_version: ['TLSv1', 'TLSv1.1', 'TLSv1.2'],
  ssl_max_protocol_version: ['TLSv1.3'],
  sslcertmode: ['allow'],
  sslsni: ['1'],
  requiressl: ['0'],
  hostaddr: [],
  require_auth: [],
  requirepeer: [],
  service: [],
  sslcrl: [],
  sslcrldir: [],
};

const AMQP_VALUES: Record<string, string[]> = { auth_mechanism: ['plain', 'PLAIN', 'amqplain', 'AMQPLAIN'] };
const AMQP_FILES = { ca: 'cacertfile', cert: 'certfile', key: 'keyfile' };

const STRICT_TLS =
  'pg treats this sslmode as verify-full: set sslrootcert, or choose sslmode=no-verify or sslmode=disable';

export function parseDatabaseUrl(url: string): DatabaseTarget {
  // These are pg's own forms for a Unix socket.
  if (/^(\/|socket:)/.test(url)) return { hosts: [{ connectionString: url }] };
  const { scheme, login, authority, path, query } = split(url);
  if (!/^(postg|pg|psql|tcp)/i.test(scheme)) {
    throw new TypeError('databaseUrl must start with postgres:// or postgresql://');
  }
  checkValues('databaseUrl', query, POSTGRES_VALUES);
  if (query.has('dbname') && query.get('dbname') !== decode(path)) {
    throw new TypeError('dbname in databaseUrl is not supported: name the database in the path');
  }
  if (query.get('sslrootcert') === 'system') {
    query.delete('sslrootcert');
    query.set('sslmode', 'verify-full');
  }
  const addresses = authority.split(',').map(splitAddress);
  const names = query.get('host') ? `${query.get('host')}`.split(',') : addresses.map(([name]) => name);
  const ports = query.get('port') ? `${query.get('port')}`.split(',') : addresses.map(([, port]) => port);
  if (ports.length !== 1 && ports.length !== names.length) {
    throw new TypeError('databaseUrl must have one port, or one for each host');
  }
  const binding = query.get('channel_binding');
  const credentials = login.map((part) => encodeURIComponent(decode(part))).join(':');
  // pg reads the path with decodeURI, which cannot produce these two characters.
  if (/[?#]/.test(decode(path))) throw new TypeError('pg does not support ? or # in the name of a database');
  const hosts = names.map((name, index) => {
    query.set('host', name);
    query.set('port', `${parsePort('databaseUrl', ports[index] ?? ports[0]) ?? ''}`);
    const connectionString = `postgres://${credentials}@/${encodeURI(decode(path))}?${query}`;
    return { connectionString, enableChannelBinding: binding === 'prefer' || binding === 'require' };
  });
  const attrs = query.get('target_session_attrs');
  const seconds = Number(query.get('connect_timeout'));
  const isStricter = /^(allow|prefer|require|verify-ca)$/.test(query.get('sslmode') ?? '');
  return {
    hosts,
    sessionAttrs: attrs === 'read-write' || attrs === 'primary' ? attrs : undefined,
    isBalanced: query.get('load_balance_hosts') === 'random',
    requiresChannelBinding: binding === 'require',
    connectTimeoutMs: seconds > 0 ? Math.min(seconds * 1000, 2 ** 31 - 1) : undefined,
    tlsHint: isStricter && !query.has('uselibpqcompat') ? STRICT_TLS : undefined,
  };
}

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
  checkValues('amqpUrl', query, AMQP_VALUES);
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
  return { address, servername: query.get('server_name_indication') ?? undefined, files };
}

interface Parts {
  scheme: string;
  login: [user: string, password: string];
  authority: string;
  path: string;
  query: URLSearchParams;
}

/** The class `URL` refuses several hosts, and puts the password into its errors. */
function split(url: string): Parts {
  const pattern = /^([\w+.-]+):\/\/(?:([^:/?#]*)(?::([^/?#]*))?@)?([^/?#]*)\/?([^?#]*)\??([^#]*)/;
  const [, scheme = '', user = '', password = '', authority = '', path = '', search] =
    pattern.exec(String(url).trim()) ?? [];
  // The last value of a parameter counts.
  const query = new URLSearchParams(Object.fromEntries(new URLSearchParams(search)));
  return { scheme, login: [user, password], authority, path, query };
}

function splitAddress(address: string): [host: string, port: string] {
  const [, ipv6, name = '', port = ''] = /^(?:\[(.*)\]|([^:]*)):?(.*)$/.exec(address) ?? [];
  return [decode(ipv6 ?? name), port];
}

function parsePort(option: string, port?: string): number | undefined {
  if (!port) return undefined;
  if (/^\d+$/.test(port) && Number(port) <= 65535) return Number(port);
  throw new TypeError(
    `the port in ${option} must be a number up to 65535, and any /, ? or # in the password must be percent-encoded`,
  );
}

function checkValues(option: string, query: URLSearchParams, supported: Record<string, string[]>): void {
  for (const [name, values] of Object.entries(supported)) {
    const value = query.get(name);
    if (!value || values.includes(value)) continue;
    const problem = values.length > 0 ? `must be one of ${values.join(', ')}` : 'is not supported: remove it';
    throw new TypeError(`${name} in ${option} ${problem}`);
  }
}
