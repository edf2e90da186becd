import { escapeIdentifier } from 'pg';
import { asQueryable, autocommits, type Transaction } from '../database/orms';
import { fetch, interval, type Queryable } from '../database/sql';
import { traceparent } from '../telemetry/tracing';
import { currentCause } from './cause';
import { aggregateText, asText, checkedHeaders, checkTime, toJson } from './values';

/** A row of `postrider.outbox`. Omitted fields take the table's defaults. */
export interface OutboxEvent {
  aggregateType: string;
  aggregateId: string | number | bigint;
  eventType: string;
  /** Encoded with `JSON.stringify`. A bigint becomes a JSON number. */
  payload: unknown;
  id?: string;
  eventVersion?: number;
  headers?: Record<string, string | number | boolean | null>;
  occurredAt?: Date;
  aggregateSeq?: number | bigint;
  /** By default, that of the message being handled. */
  correlationId?: string;
  /** By default, the id of the message being handled. */
  causationId?: string;
  /** By default, the current span of OpenTelemetry. */
  traceparent?: string;
  routingKey?: string;
  exchange?: string;
  contentType?: string;
  /** The event is not sent before this time. */
  dueAt?: Date;
  /** Sets the due time by the database's clock, this many milliseconds from now. */
  delayMs?: number;
}

/** The event of a timer. */
export interface TimerEvent extends Omit<OutboxEvent, 'aggregateSeq'> {
  dueAt: Date;
  /** Identifies the timer within its aggregate. By default, the event type. */
  name?: string;
}

/** The columns that are not text. */
const TYPES: Record<string, string> = {
  payload: 'json',
  id: 'uuid',
  eventVersion: 'integer',
  headers: 'jsonb',
  occurredAt: 'timestamptz',
  aggregateSeq: 'bigint',
  dueAt: 'timestamptz',
};

/** Writes an event in the caller's transaction and returns its id. */
export async function emit(client: Transaction, event: OutboxEvent): Promise<string> {
  return write(client, 'emit', event);
}

/** Sets a timer in the caller's transaction, replacing its pending event. Returns the new event's id. */
export async function schedule(
  client: Transaction,
  event: TimerEvent | (Omit<TimerEvent, 'dueAt'> & { delayMs: number }),
): Promise<string> {
  const { dueAt, delayMs }: OutboxEvent = event;
  if (dueAt == null && delayMs == null) throw new TypeError('schedule needs dueAt or delayMs');
  return write(client, 'schedule', event);
}

async function write(client: Transaction, call: 'emit' | 'schedule', event: OutboxEvent): Promise<string> {
  const sql = forWriting(client, call);
  const { dueAt, delayMs } = event;
  checkTime('dueAt', dueAt, ', and delayMs for a duration');
  checkTime('occurredAt', event.occurredAt);
  if (delayMs != null && (dueAt != null || !Number.isFinite(delayMs))) {
    throw new TypeError('delayMs must be a number of milliseconds, and cannot be combined with dueAt');
  }
  const cause = currentCause();
  const { correlationId = cause.correlationId, causationId = cause.causationId } = event;
  const complete = {
    ...event,
    aggregateId: aggregateText(event.aggregateId),
    payload: event.payload == null ? null : toJson(event.payload),
    headers: event.headers == null ? event.headers : checkedHeaders(event.headers),
    correlationId,
    causationId,
    // Older schemas do not have the argument due_at.
    dueAt: dueAt ?? undefined,
    delayMs: delayMs == null ? undefined : interval(delayMs),
    traceparent: event.traceparent ?? traceparent(),
  };
  const fields = Object.entries(complete).filter(([, value]) => value !== undefined);
  const named = fields.map(([field], index) => {
    if (field === 'delayMs') return `due_at => clock_timestamp() + $${index + 1}::text::interval`;
    const column = field.replace(/[A-Z]/g, '_$&').toLowerCase();
    return `${escapeIdentifier(column)} => $${index + 1}::text::${TYPES[field] ?? 'text'}`;
  });
  const values = fields.map(([, value]) => asText(value));
  return fetch(sql, [`select postrider.${call}(${named.join(', ')})::text`, values]);
}

/** Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored. */
export async function cancel(client: Transaction, id: string): Promise<void> {
  await fetch(forWriting(client, 'cancel'), ['select postrider.cancel($1::text)::text', [id]]);
}

/** Cancels the pending event of a timer, if there is one, in the caller's transaction. */
export async function cancelTimer(
  client: Transaction,
  aggregateType: string,
  aggregateId: string | number | bigint,
  name: string,
): Promise<void> {
  const sql = forWriting(client, 'cancelTimer');
  const values = [asText(aggregateType), aggregateText(aggregateId), asText(name)];
  await fetch(sql, ['select postrider.cancel($1::text, $2::text, $3::text)::text', values]);
}

function forWriting(client: Transaction, call: string): Queryable {
  if (autocommits(client)) {
    throw new Error(`${call} must commit with your other writes: call it in a transaction`);
  }
  return asQueryable(client);
}
