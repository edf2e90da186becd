/** Converts and checks the fields of an event before anything is sent. */

import { randomUUID } from 'node:crypto';
import { unexpected } from '../model/errors';

/** The relay's limit for a row's headers, and what it adds for each. */
const HEADER_BYTES_MAX = 2 ** 20;
const HEADER_OVERHEAD = 32;

/** The relay drops a row's headers with these names, whatever their value. */
const RESERVED =
  /^(postrider_.*|aggregate_(type|id|seq)|causation_id|traceparent|event_version|occurred_at|payload_null)$/;

/** Like `JSON.stringify`, but writes a bigint as a number with all its digits. */
export function toJson(value: unknown): string {
  try {
    return JSON.stringify(value);
  } catch {
    // Only a value that needs the slower replacer pays for it. Other errors are thrown again.
    const mark = randomUUID();
    const text = JSON.stringify(value, (_, item) => (typeof item === 'bigint' ? `${mark}${item}` : item));
    return text.replace(new RegExp(`"${mark}(-?\\d+)"`, 'g'), '$1');
  }
}

export function asText(value: unknown): string | null {
  if (value === null) return null;
  if (value instanceof Date) return value.toISOString();
  return typeof value === 'object' ? toJson(value) : String(value);
}

/** Refuses an id whose text would be the same for every aggregate. An object with fields is written as JSON. */
export function aggregateText(id: unknown): string {
  const text = id === undefined || ['function', 'symbol'].includes(typeof id) ? null : asText(id);
  if (typeof id === 'string' || (text && text !== '{}')) return text as string;
  // JSON shows nothing of an object with private fields.
  const own = text && typeof Object(id).toString === 'function' ? String(id) : '';
  if (own && !own.startsWith('[object ')) return own;
  throw unexpected('a string, a number or a bigint as aggregateId', id);
}

/** PostgreSQL also reads strings, and the JSON of the date libraries' objects. */
export function checkTime(name: string, time: unknown, hint = ''): void {
  if (time == null || typeof time === 'string' || typeof Object(time).toJSON?.() === 'string') return;
  throw unexpected(`a valid Date as ${name}${hint}`, time);
}

/** Returns the headers as JSON. Throws if the relay can never accept them, and warns about nested ones. */
export function checkedHeaders(headers: unknown): string {
  const text = asText(headers) as string;
  const members: unknown = JSON.parse(text) ?? {};
  if (typeof members !== 'object' || Array.isArray(members))
    throw unexpected('an object as headers', members);
  let bytes = 0;
  for (const [name, value] of Object.entries(members as object)) {
    // With message.flat_headers, the relay drops nested values before it checks the rest.
    if (isNested(value)) continue;
    const problem = headerProblem(name);
    if (problem) throw new TypeError(`the header ${JSON.stringify(name.slice(0, 50))} ${problem}`);
    bytes += Buffer.byteLength(name + JSON.stringify(value)) + HEADER_OVERHEAD;
  }
  if (bytes > HEADER_BYTES_MAX) throw new TypeError('the headers exceed 1 MiB: move the data to the payload');
  const nested = describeNested(members as object);
  if (nested) process.emitWarning(nested);
  return text;
}

function headerProblem(name: string): string | undefined {
  if (Buffer.byteLength(name) > 255) return 'has a name of more than 255 bytes: shorten it';
  if (name === 'CC' || name === 'BCC') return 'would make the broker route copies of the message: rename it';
  return undefined;
}

/** Describes the first header that the relay accepts only with `message.flat_headers`. */
export function describeNested(headers: object): string | undefined {
  const found = Object.entries(headers).find(([name, value]) => isNested(value) && !RESERVED.test(name));
  if (!found) return undefined;
  return (
    `the header ${JSON.stringify(found[0])} is nested, so the relay quarantines the event unless ` +
    'message.flat_headers is set: pass a string, a number or a boolean, or move the value to the payload'
  );
}

function isNested(value: unknown): boolean {
  return typeof value === 'object' && value !== null;
}
