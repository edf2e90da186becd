/**
 * Reads connection URLs as libpq and RabbitMQ do. A parameter that pg or amqplib lacks causes a warning, unless ignoring
 * it would weaken security or lead to another database. No error or warning quotes a part of the URL, because a
 * malformed one can have its password anywhere.
 */

import { existsSync } from 'node:fs';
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
  warnings?: string[];
}

export interface Broker {
  address: Options.Connect;
  servername?: string;
  /** The paths of PEM files, by the name of their TLS option. */
  files: [option: string, path: string][];
  warnings: string[];
}

/** For each parameter, the values that the driver honors, in lower case. */
type Supported = Record<string, string[]>;

/** Any other value demands a protection that the connection would not have. */
const DEMANDS: Supported = {
  channel_binding: ['disable', 'prefer', 'require'],
  gssencmode: ['disable', 'prefer'],
  sslcertmode: ['allow', 'disable'],
  require_auth: [],
};
const SOCKET_DEMANDS: Supported = { requirepeer: [] };
const TLS_DEMANDS: Supported = {
  // Node.js requires TLS 1.2 by default.
  ssl_min_protocol_version: ['tlsv1', 'tlsv1.1', 'tlsv1.2'],
  sslcrl: [],
  sslcrldir: [],
};

/** These can stand in for the host. */
const LOCATORS: Supported = { hostaddr: [], service: [] };

const PREFERENCES: Supported = {
  // A consumer writes, so it has no use for a standby.
  target_session_attrs: ['any', 'read-write', 'primary'],
  load_balance_hosts: ['disable', 'random'],
  ssl_max_protocol_version: ['tlsv1.3'],
  sslcertmode: ['allow'],
  sslsni: ['1'],
};

const SSL_MODES = ['disable', 'allow', 'prefer', 'require', 'verify-ca', 'verify-full', 'no-verify'];

const AMQP_LOGIN: Supported = { auth_mechanism: ['plain', 'amqplain'] };
const AMQP_PREFERENCES: Supported = { ...AMQP_LOGIN, verify: ['verify_peer'] };
const AMQP_FILES = { ca: 'cacertfile', cert: 'certfile', key: 'keyfile' };

const STRICT_TLS =
  'pg treats this sslmode as verify-full: set sslrootcert, or choose sslmode=no-verify or sslmode=disable';

export function parseDatabaseUrl(url: string): DatabaseTarget {
  // These are pg's own forms for a Unix socket.
  if (/^(\/|socket:)/.test(url)) return { hosts: [{ connectionString: url }] };
  // pg also takes a URL without the two slashes, and ignores the scheme.
  const complete = url.replace(/^(postgres(ql)?:(?!\/\/)|(?=\?))/, 'postgres://');
  const { scheme, login, authority, path, query } = split(complete);
  if (/^(amqps?|mysql)?$/.test(scheme)) {
    throw new TypeError('databaseUrl must start with postgres:// or postgresql://');
  }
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
  const warnings = checkParameters(query, names);
  if (!/^(postg|pg|psql|tcp)/i.test(scheme))
    warnings.push('the scheme of databaseUrl is read as postgres://');
  const binding = query.get('channel_binding')?.toLowerCase();
  const credentials = login.map((part) => encodeURIComponent(decode(part))).join(':');
  // pg reads the path with decodeURI, which cannot produce these two characters.
  if (/[?#]/.test(decode(path))) throw new TypeError('pg does not support ? or # in the name of a database');
  const hosts = names.map((name, index) => {
    query.set('host', name);
    query.set('port', `${parsePort('databaseUrl', ports[index] ?? ports[0]) ?? ''}`);
    const connectionString = `postgres://${credentials}@/${encodeURI(decode(path))}?${query}`;
    return { connectionString, enableChannelBinding: binding === 'prefer' || binding === 'require' };
  });
  const attrs = query.get('target_session_attrs')?.toLowerCase();
  const seconds = Number(query.get('connect_timeout'));
  const isStricter = /^(allow|prefer|require|verify-ca)$/.test(query.get('sslmode') ?? '');
  return {
    hosts,
    sessionAttrs: attrs === 'read-write' || attrs === 'primary' ? attrs : undefined,
    isBalanced: query.get('load_balance_hosts')?.toLowerCase() === 'random',
    requiresChannelBinding: binding === 'require',
    connectTimeoutMs: seconds > 0 ? Math.min(seconds * 1000, 2 ** 31 - 1) : undefined,
    tlsHint: isStricter && !query.has('uselibpqcompat') ? STRICT_TLS : undefined,
    warnings,
  };
}

/** Throws for a parameter that must not be ignored, and returns warnings about the others. */
function checkParameters(query: URLSearchParams, hosts: string[]): string[] {
  const sslmode = query.get('sslmode');
  const hasTls = sslmode ? sslmode !== 'disable' : /^(true|1)$/.test(query.get('ssl') ?? '');
  // The host and TLS can also come from the environment.
  const hasSocket = hosts.some((host) => (host || process.env.PGHOST)?.startsWith('/'));
  refuse('databaseUrl', query, {
    ...DEMANDS,
    ...(hasSocket && SOCKET_DEMANDS),
    ...(sslmode !== 'disable' && TLS_DEMANDS),
    ...(!hasTls && { requiressl: ['0'] }),
    ...(!hosts.every(Boolean) && LOCATORS),
  });
  const warnings = ignore('databaseUrl', query, {
    ...PREFERENCES,
    ...SOCKET_DEMANDS,
    ...TLS_DEMANDS,
    ...LOCATORS,
  });
  if (sslmode && !SSL_MODES.includes(sslmode)) {
    warnings.push('the value of sslmode in databaseUrl is unknown, and is read as verify-full');
  }
  return warnings;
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

function unsupported(query: URLSearchParams, supported: Supported): [name: string, values: string[]][] {
  return Object.entries(supported).filter(([name, values]) => {
    const value = query.get(name);
    return value && !values.includes(value.toLowerCase());
  });
}

function refuse(option: string, query: URLSearchParams, supported: Supported): void {
  for (const [name, values] of unsupported(query, supported)) {
    const hint = values.length > 0 ? `, which accepts only ${values.join(', ')}` : '';
    throw new TypeError(`${name} in ${option} cannot be honored by the driver${hint}`);
  }
}

/** Returns the warnings. */
function ignore(option: string, query: URLSearchParams, supported: Supported): string[] {
  return unsupported(query, supported).map(
    ([name]) => `${name} in ${option} is ignored: the driver does not support this setting`,
  );
}
