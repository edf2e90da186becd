import { escapeIdentifier } from 'pg';
import { fetch } from './database';
import { asQueryable, autocommits, type Transaction } from './orms';
import { traceparent } from './tracing';

/** A row of `postrider.outbox`. Omitted fields take the table's defaults. */
export interface OutboxEvent {
  aggregateType: string;
  aggregateId: string | number | bigint;
  eventType: string;
  /** Encoded with `JSON.stringify`. */
  payload: unknown;
  id?: string;
  eventVersion?: number;
  headers?: Record<string, string | number | boolean | null>;
  occurredAt?: Date;
  aggregateSeq?: number | bigint;
  correlationId?: string;
  causationId?: string;
  /** By default, the current span of OpenTelemetry. */
  traceparent?: string;
  routingKey?: string;
  exchange?: string;
  contentType?: string;
  /** The event is not sent before this time. */
  dueAt?: Date;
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
export async function schedule(client: Transaction, event: TimerEvent): Promise<string> {
  if (!event.dueAt) throw new TypeError('schedule needs dueAt');
  return write(client, 'schedule', event);
}

async function write(client: Transaction, call: 'emit' | 'schedule', event: OutboxEvent): Promise<string> {
  if (autocommits(client)) {
    process.emitWarning(
      `${call} was called outside a transaction, so it commits even if your other writes do not`,
    );
  }
  const payload = event.payload == null ? null : JSON.stringify(event.payload);
  // Older schemas do not have the argument due_at.
  const complete = {
    ...event,
    payload,
    dueAt: event.dueAt ?? undefined,
    traceparent: event.traceparent ?? traceparent(),
  };
  const fields = Object.entries(complete).filter(([, value]) => value !== undefined);
  const named = fields.map(([field], index) => {
    const column = field.replace(/[A-Z]/g, '_$&').toLowerCase();
    return `${escapeIdentifier(column)} => $${index + 1}::text::${TYPES[field] ?? 'text'}`;
  });
  const values = fields.map(([, value]) => asText(value));
  return fetch(asQueryable(client), [`select postrider.${call}(${named.join(', ')})::text`, values]);
}

/** Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored. */
export async function cancel(client: Transaction, id: string): Promise<void> {
  await fetch(asQueryable(client), ['select postrider.cancel($1::text)::text', [id]]);
}

/** Cancels the pending event of a timer, if there is one, in the caller's transaction. */
export async function cancelTimer(
  client: Transaction,
  aggregateType: string,
  aggregateId: string | number | bigint,
  name: string,
): Promise<void> {
  const values = [aggregateType, aggregateId, name].map(asText);
  await fetch(asQueryable(client), ['select postrider.cancel($1::text, $2::text, $3::text)::text', values]);
}

function asText(value: unknown): string | null {
  if (value === null) return null;
  if (value instanceof Date) return value.toISOString();
  return typeof value === 'object' ? JSON.stringify(value) : String(value);
}
