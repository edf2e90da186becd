/** Reads a database's URL as libpq does. */

import { unescape as decode } from 'node:querystring';
import { type ClientConfig, defaults } from 'pg';
import { ignore, parsePort, refuse, type Supported, split, splitAddress } from '../model/url';

export interface DatabaseTarget {
  hosts: ClientConfig[];
  sessionAttrs?: 'read-write' | 'primary';
  isBalanced?: boolean;
  requiresChannelBinding?: boolean;
  connectTimeoutMs?: number;
  /** Nothing chooses a TLS mode, so libpq's default `prefer` applies. pg itself would never try TLS. */
  prefersTls?: boolean;
  /** Explains a TLS error that libpq would not have had. */
  tlsHint?: string;
  warnings?: string[];
}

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

/** Each of these makes pg choose a TLS mode. */
const TLS_CHOICES = ['sslmode', 'ssl', 'sslrootcert', 'sslcert', 'sslkey', 'sslnegotiation'];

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
    prefersTls: !(TLS_CHOICES.some((name) => query.get(name)) || process.env.PGSSLMODE || defaults.ssl),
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
