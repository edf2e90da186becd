import { type ClientBase, escapeIdentifier } from 'pg';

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
  traceparent?: string;
  routingKey?: string;
  exchange?: string;
  contentType?: string;
}

/** Writes an event in the caller's transaction and returns its id. */
export async function emit(client: ClientBase, event: OutboxEvent): Promise<string> {
  const payload = event.payload == null ? null : JSON.stringify(event.payload);
  const fields = Object.entries({ ...event, payload }).filter(([, value]) => value !== undefined);
  const named = fields.map(([field], index) => {
    const column = field.replace(/[A-Z]/g, '_$&').toLowerCase();
    return `${escapeIdentifier(column)} => $${index + 1}`;
  });
  const values = fields.map(([, value]) => value);
  return (await client.query(`select postrider.emit(${named.join(', ')}) as id`, values)).rows[0].id;
}
