/** A delivered message. The inbox identifies it by `id` and compares copies by `body`. */
export interface Message {
  id: string;
  body: Buffer;
  type?: string;
  headers?: Record<string, unknown>;
}

/** The other AMQP properties and delivery details of a message. */
export interface Properties {
  /** Whether RabbitMQ has delivered it before. Only then does a crash count as an attempt. */
  redelivered?: boolean;
  exchange?: string;
  routingKey?: string;
  correlationId?: string;
  replyTo?: string;
  contentType?: string;
  contentEncoding?: string;
  deliveryMode?: number;
  priority?: number;
  expiration?: string;
  /** Seconds since the epoch. */
  timestamp?: number;
  userId?: string;
  appId?: string;
}

/**
 * A message as a handler receives it. Each attempt gets its own copy, with these fields only.
 *
 * Headers have the values that amqplib decodes. A header of another type that you pass to a `Processor`, such as a
 * `Date`, arrives as a string.
 */
export type Delivered = Required<Message> & Properties;

/** Whether a message was handled now, was handled before, or has a sequence number that was already passed. */
export type Outcome = 'process' | 'duplicate' | 'stale';

/** A consumer name with options. Functions that take an `Inbox` also accept the bare name. */
export interface Inbox {
  consumer: string;
  /** Separates senders whose message ids could collide. */
  source?: string;
  /** Handle the messages of an aggregate only in the order of their `aggregate_seq` header. */
  checkSequence?: boolean;
  /** Expect each aggregate to start at 1 instead of at the first number seen. */
  startAtOne?: boolean;
}
