/**
 * The stored form of a deferred message's properties: UTF-8 JSON that all Postrider libraries read and write.
 * Values are restored as amqplib would have decoded them.
 */

import { inspect } from 'node:util';
import type { Delivered } from '../model/message';

/** The stored name, the field of the message, and its type. */
const FIELDS = [
  ['exchange', 'exchange', 'string'],
  ['routing_key', 'routingKey', 'string'],
  ['redelivered', 'redelivered', 'boolean'],
  ['message_id', 'id', 'string'],
  ['type', 'type', 'string'],
  ['correlation_id', 'correlationId', 'string'],
  ['reply_to', 'replyTo', 'string'],
  ['content_type', 'contentType', 'string'],
  ['content_encoding', 'contentEncoding', 'string'],
  ['delivery_mode', 'deliveryMode', 'number'],
  ['priority', 'priority', 'number'],
  ['expiration', 'expiration', 'string'],
  ['timestamp', 'timestamp', 'number'],
  ['user_id', 'userId', 'string'],
  ['app_id', 'appId', 'string'],
  ['cluster_id', 'clusterId', 'string'],
] as const;

const INTEGERS = ['int8', 'uint8', 'int16', 'uint16', 'int32', 'uint32', 'int64'];

/** Deeper values are stored as text, so that no header can overflow the stack. */
const DEPTH_MAX = 100;

type Field = (typeof FIELDS)[number];
type Members = Record<string, unknown>;
type Tagged = [tag: string, value: unknown];

export function encodeProperties(message: Delivered): string {
  const stored: Members = {};
  for (const [name, field, type] of FIELDS) {
    const value = encodeField(message, field, type);
    if (value !== '' || (field !== 'id' && field !== 'type')) stored[name] = value;
  }
  stored.headers = encodeTable(message.headers, []);
  return JSON.stringify(stored);
}

/** Returns the message that a retry would get from the stored form. It shares nothing with the original. */
export function copyMessage(message: Delivered): Delivered {
  const copy: Members = { id: '', type: '' };
  for (const [, field, type] of FIELDS) {
    const value = encodeField(message, field, type);
    if (value !== undefined) copy[field] = value;
  }
  copy.headers = decodeTable(encodeTable(message.headers, []));
  copy.body = Buffer.from(message.body);
  return copy as Members & Delivered;
}

/** Throws if the properties are malformed. */
export function decodeMessage(properties: string, body: Buffer): Delivered {
  const stored: Members = JSON.parse(properties);
  if (stored?.constructor !== Object) throw malformed('an object', stored);
  const fields: Members = {};
  for (const [name, field, type] of FIELDS) {
    const value = stored[name];
    if (value == null) continue;
    fields[field] = type === 'string' ? decodeText(value) : value;
    if (typeof fields[field] !== type) throw malformed(`a ${type}`, value);
  }
  return { id: '', type: '', ...fields, headers: decodeTable(stored.headers ?? []), body };
}

/** Returns undefined for a field that is not stored. */
function encodeField(message: Delivered & { clusterId?: string }, field: Field[1], type: Field[2]): unknown {
  const value: unknown = message[field];
  if (value == null) return undefined;
  if (type === 'string') return asText(value);
  if (type === 'boolean') return Boolean(value);
  return Number.isInteger(value) ? value : undefined;
}

function asText(value: unknown): string {
  if (typeof value === 'string') return value.toWellFormed();
  if (value instanceof Date) return `${value.toJSON()}`;
  const hasText = typeof (value as Members).toString === 'function' && !Array.isArray(value);
  return (hasText ? String(value) : inspect(value)).toWellFormed();
}

function encodeTable(table: object, parents: unknown[]): [string, Tagged][] {
  return Object.entries(table)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => [name.toWellFormed(), encodeValue(value, parents)]);
}

function encodeValue(value: unknown, parents: unknown[]): Tagged {
  if (value == null) return ['null', null];
  if (typeof value === 'boolean') return ['bool', value];
  if (typeof value === 'number') {
    if (Object.is(value, -0)) return ['float64', '-0'];
    const isInteger = Number.isInteger(value) && Math.abs(value) < 2 ** 63;
    return isInteger ? ['int64', `${BigInt(value)}`] : ['float64', `${value}`];
  }
  if (value instanceof Uint8Array) return ['bytes', Buffer.from(value).toString('base64')];
  if (typeof value === 'object' && parents.length < DEPTH_MAX && !parents.includes(value)) {
    const path = [...parents, value];
    if (Array.isArray(value)) return ['array', Array.from(value, (item) => encodeValue(item, path))];
    if ([Object.prototype, null].includes(Object.getPrototypeOf(value))) {
      return encodeTyped(value as Members) ?? ['table', encodeTable(value, path)];
    }
  }
  return ['text', asText(value)];
}

/** amqplib represents timestamps and decimals as `{ '!': type, value }`. */
function encodeTyped(object: Members): Tagged | undefined {
  const { '!': type, value } = object;
  if (type === undefined || Object.keys(object).length !== 2) return undefined;
  if (type === 'timestamp' && Number.isInteger(value)) return ['timestamp', `${BigInt(value as number)}`];
  const { places, digits } = Object(value);
  const isDecimal = type === 'decimal' && Number.isInteger(places) && Number.isInteger(digits);
  return isDecimal ? ['decimal', [places, `${digits}`]] : undefined;
}

function decodeTable(entries: unknown): Members {
  return Object.fromEntries(
    list(entries)
      .map(list)
      .map(([name, value]) => [decodeText(name), decodeValue(value)]),
  );
}

function decodeValue(tagged: unknown): unknown {
  const [tag, value] = list(tagged);
  if (tag === 'text') return decodeText(value);
  if (tag === 'bytes' && typeof value === 'string') return Buffer.from(value, 'base64');
  if (tag === 'bool' && typeof value === 'boolean') return value;
  if (tag === 'null') return null;
  if (INTEGERS.includes(tag as string)) return decodeNumber(value);
  if (tag === 'float32') return Math.fround(decodeNumber(value));
  if (tag === 'float64') return decodeNumber(value);
  if (tag === 'timestamp') return { '!': 'timestamp', value: decodeNumber(value) };
  if (tag === 'array') return list(value).map(decodeValue);
  if (tag === 'table') return decodeTable(value);
  if (tag !== 'decimal') throw malformed('a header value', tagged);
  const [places, digits] = list(value);
  return { '!': 'decimal', value: { places, digits: decodeNumber(digits) >>> 0 } };
}

function decodeText(value: unknown): string {
  if (typeof value === 'string') return value;
  const { base64 } = Object(value);
  if (typeof base64 !== 'string') throw malformed('a text', value);
  return Buffer.from(base64, 'base64').toString();
}

function decodeNumber(value: unknown): number {
  const number = typeof value === 'string' && value ? Number(value) : Number.NaN;
  if (Number.isNaN(number) && value !== 'NaN') throw malformed('a number', value);
  return number;
}

function list(value: unknown): unknown[] {
  if (!Array.isArray(value)) throw malformed('a list', value);
  return value;
}

function malformed(expected: string, value: unknown): Error {
  return new Error(`expected ${expected}, got ${JSON.stringify(value)?.slice(0, 100)}`);
}
