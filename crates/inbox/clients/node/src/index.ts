/** Write outbox events and consume messages idempotently with Postrider. */

export { type ConsumeOptions, consume, type QueueOptions } from './consumer';
export { type Transaction, withDrizzle, withPrisma } from './database/orms';
export type { Database, Queryable } from './database/sql';
export type { Handler } from './handling/attempt';
export { begin, claim, type Lease } from './inbox';
export { EarlyError, MismatchError, PoisonError, RejectedError } from './model/errors';
export type { Inbox, Message, Outcome, Properties } from './model/message';
export type { Logger } from './model/options';
export { cancel, cancelTimer, emit, type OutboxEvent, schedule, type TimerEvent } from './outbox/events';
export { type DatabaseOptions, Processor, type ProcessorOptions } from './processor';
export { Status } from './telemetry/status';
