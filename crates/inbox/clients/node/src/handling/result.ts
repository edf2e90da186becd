/** What an attempt or a step tells the policy. */

export type Kind =
  // An attempt has committed, with this verdict.
  | 'process'
  | 'duplicate'
  | 'stale'
  // An attempt has ended before the handler.
  | 'early' // A lower sequence number is missing.
  | 'mismatch' // The id was handled with another body.
  | 'invalid' // The id, the sequence number or the stored form is unusable.
  | 'behind' // The aggregate has deferred messages.
  | 'suspect' // A process died while this handler and others were running.
  | 'crashed' // Crashes have used up the attempts.
  | 'contended' // Another transaction holds the message or its aggregate.
  | 'worn' // The message has used up many of its deliveries.
  // An attempt was rolled back.
  | 'failed'
  | 'poison' // The handler threw `PoisonError` or ended the transaction.
  | 'conflict' // A serialization failure or a deadlock occurred.
  | 'lost' // The handler lost its connection.
  | 'timed_out' // The handler exceeded its time limit.
  | 'interrupted' // A shutdown has ended a retry.
  // The step `store` has ended.
  | 'handled' // The message is completed, so there is nothing to store.
  | 'retrying' // This and the next two are the states of a deferred message.
  | 'blocked'
  | 'stopped'
  | 'hold' // Nothing was stored, because the aggregate is catching up.
  | 'full' // The deferred messages are at their limit.
  | 'locked' // Another transaction has locked the aggregate.
  // An attempt or a step could not use the database.
  | 'outage'
  | 'crowded'; // There was no free connection, although the database is answering other transactions.

export interface Result {
  readonly kind: Kind;
  /** The description that is logged, and stored with the message. */
  readonly text?: string;
  readonly error?: unknown;
}
