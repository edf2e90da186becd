/** Write outbox events and consume messages idempotently with Postrider. */

export type { Handler } from './attempt';
export { type ConsumeOptions, consume, type QueueOptions } from './consumer';
export type { Database, Queryable } from './database';
export { EarlyError, MismatchError, PoisonError, RejectedError } from './errors';
export { begin, claim, type Inbox, type Lease, type Message, type Outcome, type Properties } from './inbox';
export type { Deferring } from './options';
export { type Transaction, withDrizzle, withPrisma } from './orms';
export { cancel, cancelTimer, emit, type OutboxEvent, schedule, type TimerEvent } from './outbox';
export { type DatabaseOptions, Processor, type ProcessorOptions } from './processor';
export type { Logger } from './retry';
export { Status } from './status';
