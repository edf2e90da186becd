/** Helpers for an application's tests. They need PostgreSQL, but no relay, broker or replication. */

import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import type { ClientBase, Pool } from 'pg';
import { isMissingInbox } from './database/errors';
import { asQueryable, type Transaction } from './database/orms';
import { type Database, fetch, nestedAdapters } from './database/sql';
import type { Handler } from './handling/attempt';
import { asInbox } from './handling/claims';
import { Job } from './handling/job';
import type { Result } from './handling/result';
import { Runner } from './handling/runner';
import { EarlyError, MismatchError, PoisonError, sqlstate, unexpected } from './model/errors';
import type { Delivered, Inbox, Message, Outcome, Properties } from './model/message';
import { describeNested } from './outbox/values';

/** An event in the outbox. */
export interface EmittedEvent {
  id: string;
  aggregateType: string;
  aggregateId: string;
  eventType: string;
  /** The parsed JSON. */
  payload: unknown;
  dueAt: Date | null;
  /** Whether it was cancelled, or replaced by another event of its timer, before it was due. */
  cancelled: boolean;
  /** The message that a relay with the default configuration publishes for it. */
  message: Delivered;
}

/** A row of `postrider.emitted()`. */
interface Row {
  id: string;
  aggregate_type: string;
  aggregate_id: string;
  event_type: string;
  body: string | null;
  due_us: number | null;
  cancelled: boolean;
  correlation_id: string | null;
  exchange: string;
  routing_key: string;
  content_type: string;
  headers: Record<string, unknown>;
}

const RESET = `do $$ begin
  if to_regclass('postrider.outbox') is not null then
    delete from postrider.outbox; delete from postrider.timer; delete from postrider.cancellation;
  end if;
  if to_regclass('postrider.inbox') is not null then
    delete from postrider.inbox; delete from postrider.inbox_sequence;
  end if;
  if to_regclass('postrider.inbox_deferred') is not null then
    delete from postrider.inbox_deferred; delete from postrider.inbox_discarded_seq;
    delete from postrider.inbox_usage; delete from postrider.inbox_turn;
  end if;
end $$`;

const BEHIND = 'earlier messages of this aggregate are deferred, or this one was handled from another queue';

const REJECTIONS = { early: EarlyError, mismatch: MismatchError, invalid: PoisonError, poison: PoisonError };

/** Concurrent deliveries on one connection take turns, because they would otherwise share a transaction. */
const lastTurns = new WeakMap<object, Promise<void>>();

/** Creates the outbox and the inbox, or brings them up to date. `client` is as for `emit`. */
export async function install(client: Transaction): Promise<void> {
  // The files are encoded, so that no driver finds placeholders in them.
  const files = ['schema.sql', 'inbox.sql', 'inbox_deferred.sql'].map((name) =>
    readFileSync(join(__dirname, name), 'hex'),
  );
  const script = `convert_from(decode('${files.join('')}', 'hex'), 'utf8')`;
  const statement = `do $$ begin execute ${script}; end $$`;
  await fetch(asQueryable(client), [statement]);
}

/** Deletes all events, timers, cancellations and deferred messages, and the records of handled messages. */
export async function reset(client: Transaction): Promise<void> {
  await fetch(asQueryable(client), [RESET]);
}

/** Returns the events in the outbox, in the order in which they were written. */
export async function emitted(client: Transaction): Promise<EmittedEvent[]> {
  const query = "select coalesce(json_agg(e order by e.number), '[]')::text from postrider.emitted() e";
  const rows: Row[] = JSON.parse(await fetch(asQueryable(client), [query]));
  for (const row of rows) requireFlat(row.id, row.event_type, row.headers);
  return rows.map((row) => ({
    id: row.id,
    aggregateType: row.aggregate_type,
    aggregateId: row.aggregate_id,
    eventType: row.event_type,
    payload: JSON.parse(row.body ?? 'null'),
    dueAt: row.due_us === null ? null : new Date(row.due_us / 1000),
    cancelled: row.cancelled,
    message: {
      id: row.id,
      body: Buffer.from(row.body ?? ''),
      type: row.event_type,
      headers: row.headers,
      exchange: row.exchange,
      routingKey: row.routing_key,
      correlationId: row.correlation_id ?? undefined,
      contentType: row.content_type,
      timestamp: asTimestamp(row.headers.occurred_at),
      appId: 'postrider',
    },
  }));
}

function requireFlat(id: string, eventType: string, headers: object = {}): void {
  const problem = describeNested(headers);
  if (problem) throw new Error(`event ${id} (${eventType}): ${problem}`);
}

/** AMQP has no timestamps before 1970. */
function asTimestamp(time: unknown): number | undefined {
  const seconds = Math.floor(Date.parse(`${time}`) / 1000);
  return seconds >= 0 ? seconds : undefined;
}

/**
 * Runs `handler` once through the inbox. Any error is thrown at once, after the handler's work has been rolled
 * back. `database` is a pg pool, a pg client with or without an open transaction, or an adapter such as
 * `withPrisma(client)`.
 */
export async function deliver<T = ClientBase>(
  database: ClientBase | Pool | Database<T>,
  inbox: Inbox | string,
  event: EmittedEvent | (Message & Properties),
  handler: Handler<T>,
): Promise<Outcome> {
  if ('message' in event) requireFlat(event.id, event.eventType, event.message.headers);
  const message = 'message' in event ? event.message : event;
  const job = new Job(message);
  // A test counts no crashes, so a redelivered message needs no note.
  [job.tried, job.noted] = [true, true];
  const transactions = typeof database === 'function' ? database : (onPg(database) as Database<T>);
  const runner = new Runner(asInbox(inbox), transactions, { logger: { warn() {} } });
  const thrown: unknown[] = [];
  const recording: Handler<T> = async (...values) => {
    try {
      return await handler(...values);
    } catch (error) {
      thrown.push(error);
      throw error;
    }
  };
  const advance = async () => {
    const [[, result]] = (await runner.attempt.run([job], recording)) as [[Job, Result]];
    job.result = result;
    // If the handler has cost the test its only connection, this error must not hide that of the handler.
    if (result.kind === 'failed' || result.kind === 'poison')
      await runner.deferrals.setBaseline(job).catch(() => {});
  };
  const isShared = typeof database === 'function' ? nestedAdapters.has(database) : !('idleCount' in database);
  const turn = lastTurns.get(database)?.then(advance, advance) ?? advance();
  if (isShared) lastTurns.set(database, turn);
  await turn;
  const { kind, text, error } = job.result;
  if (kind === 'process' || kind === 'duplicate' || kind === 'stale') return kind;
  if (thrown.length > 0 && kind !== 'timed_out') throw thrown[0];
  if (kind === 'outage' && isMissingInbox(error)) {
    throw new Error('this database has no inbox: call install() first', { cause: error });
  }
  if (kind in REJECTIONS) throw new REJECTIONS[kind as keyof typeof REJECTIONS](text, { cause: error });
  throw error ?? new Error(BEHIND);
}

function onPg(source: ClientBase | Pool): Database<ClientBase> {
  if (typeof source?.query !== 'function') {
    throw unexpected('a pg client or pool, withPrisma(client) or withDrizzle(db)', source);
  }
  let busy = false;
  return async (work) => {
    // The question about a late commit must not share the test's connection.
    if (busy) throw new Error('the connection is in use');
    busy = true;
    const pooled = 'idleCount' in source ? await source.connect() : undefined;
    let isLeftOpen = false;
    const onFailedRollback = () => {
      isLeftOpen = true;
    };
    try {
      const client = pooled ?? (source as ClientBase);
      await inTransaction(client, () => work(client, client), onFailedRollback);
    } finally {
      busy = false;
      pooled?.release(isLeftOpen);
    }
  };
}

/** Runs `work` in a transaction, or in a savepoint if the test has one open. */
async function inTransaction(
  client: ClientBase,
  work: () => Promise<void>,
  onFailedRollback: () => void,
): Promise<void> {
  let [commit, rollback] = ['release postrider_test', 'rollback to postrider_test; release postrider_test'];
  try {
    await client.query('savepoint postrider_test');
  } catch (error) {
    if (sqlstate(error) !== '25P01') throw error;
    [commit, rollback] = ['commit', 'rollback'];
    await client.query('begin');
  }
  try {
    await work();
    await client.query(commit);
  } catch (error) {
    await client.query(rollback).catch(onFailedRollback); // The first error says more.
    throw error;
  }
}
