// Package inbox handles each message once, by recording it in the transaction that does its work.
//
// [Inbox.Consume] is a complete consumer. [Inbox.ConsumeWith] adds workers, batches and all AMQP
// properties, and [ConsumeIn] does so for database/sql or an ORM.
//
// Inside a framework's handler, use a [ProcessorOf], or [Inbox.Claim]
// if you manage the transaction. [Inbox.Begin] is for side effects outside the database.
//
// # Source files
//
// The files form the same groups as the folders of the other languages' libraries:
//
//   - Shared types and helpers: config, errors, protect, waiting
//   - Telemetry: status, metrics
//   - Database: database, pool, lending, urls, claim
//   - Outbox: the package [postrider/outbox]
//   - Deadlines: judge, watch, supervisor, limit, sweep, interruptible, calls
//   - Handling: job, result, policy, attempt, transaction, handler, runner, gate, scheduler, store, deferrals,
//     properties, retries, reporter
//   - Broker: broker, link, frames, subscription, acknowledgements, partitions, handover, intake
//   - Entry points: inbox, lease, consumer, processor, once
package inbox
