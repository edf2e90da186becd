/** Write outbox events and consume messages idempotently with Postrider. */

export { type ConsumeOptions, consume } from './consumer';
export { EarlyError, MismatchError, PoisonError, RejectedError } from './errors';
export { begin, claim, type Inbox, type Lease, type Message } from './inbox';
export { emit, type OutboxEvent } from './outbox';
export { type Handler, type Outcome, Processor, type ProcessorOptions } from './processor';
export type { Logger } from './retry';
