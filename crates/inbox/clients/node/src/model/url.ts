/**
 * What the URLs of both servers have in common. A parameter that the driver lacks causes a warning, unless ignoring it
 * would weaken security or lead to another database. No error or warning quotes a part of the URL, because a malformed
 * one can have its password anywhere.
 */

import { unescape as decode } from 'node:querystring';

/** For each parameter, the values that the driver honors, in lower case. */
export type Supported = Record<string, string[]>;

interface Parts {
  scheme: string;
  login: [user: string, password: string];
  authority: string;
  path: string;
  query: URLSearchParams;
}

/** The class `URL` refuses several hosts, and puts the password into its errors. */
export function split(url: string): Parts {
  const pattern = /^([\w+.-]+):\/\/(?:([^:/?#]*)(?::([^/?#]*))?@)?([^/?#]*)\/?([^?#]*)\??([^#]*)/;
  const [, scheme = '', user = '', password = '', authority = '', path = '', search] =
    pattern.exec(String(url).trim()) ?? [];
  // The last value of a parameter counts.
  const query = new URLSearchParams(Object.fromEntries(new URLSearchParams(search)));
  return { scheme, login: [user, password], authority, path, query };
}

export function splitAddress(address: string): [host: string, port: string] {
  const [, ipv6, name = '', port = ''] = /^(?:\[(.*)\]|([^:]*)):?(.*)$/.exec(address) ?? [];
  return [decode(ipv6 ?? name), port];
}

export function parsePort(option: string, port?: string): number | undefined {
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

export function refuse(option: string, query: URLSearchParams, supported: Supported): void {
  for (const [name, values] of unsupported(query, supported)) {
    const hint = values.length > 0 ? `, which accepts only ${values.join(', ')}` : '';
    throw new TypeError(`${name} in ${option} cannot be honored by the driver${hint}`);
  }
}

/** Returns the warnings. */
export function ignore(option: string, query: URLSearchParams, supported: Supported): string[] {
  return unsupported(query, supported).map(
    ([name]) => `${name} in ${option} is ignored: the driver does not support this setting`,
  );
}
