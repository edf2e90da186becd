/**
 * Writes events to a Postrider outbox, and applies each RabbitMQ message once.
 *
 * <p>Start with {@link postrider.Outbox}, {@link postrider.Consumer} or, inside a framework,
 * {@link postrider.Processor}. {@link postrider.Inbox} and {@link postrider.Lease} claim a message in the application's
 * own transaction, and {@link postrider.Testing} has helpers for tests.
 *
 * <p>The classes behind them form the same groups as in the libraries for other languages:
 *
 * <dl>
 * <dt>Shared types
 * <dd>Message, Handler, OutcomeListener, Verdict, RejectedException, Options, Json, Background
 * <dt>Telemetry
 * <dd>Health, Metrics, Tracing, GlobalTelemetry, Outage
 * <dt>Database
 * <dd>Query, Transactions, SpringTransactions, SpringHooks, Pool, Hikari, Loan, Setup, Proof, CurrentCommit,
 * DatabaseUrl, UrlParts, Redaction
 * <dt>Outbox
 * <dd>Outbox, EventChecks, Cause, SpringScope
 * <dt>Deadlines
 * <dd>Judge, Watch, WatchedConnection, Deadlines, Calls
 * <dt>Handling
 * <dd>Job, Result, Step, Policy, Claim, Progress, Attempt, Runner, Scheduler, Turns, Gate, Workers, Crew, Notes,
 * Deferrals, StoredProperties, Deliveries, Retries, Reporter, Callbacks
 * <dt>Broker
 * <dd>Broker, Queues, Subscription, Acknowledgements, AmqpUrl, TolerantFactory, Handover, Intake
 * </dl>
 */
package postrider;
