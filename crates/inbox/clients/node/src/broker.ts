/** The RabbitMQ side of the consumer loop: receiving and parking. */

import { EventEmitter, on } from 'node:events';
import { type ChannelModel, type ConsumeMessage, connect } from 'amqplib';
import { describe, type RejectedError } from './errors';
import { within } from './retry';

/** A queue and its parking queue. */
export class Queue {
  private readonly url: URL;

  constructor(
    url: string,
    private readonly name: string,
    private readonly prefetch: number,
  ) {
    if (!/^amqps?:\/\//.test(url)) throw new TypeError('amqpUrl must start with amqp:// or amqps://');
    if (!name || !(prefetch >= 1 && prefetch <= 65535)) {
      throw new TypeError('queue must not be empty, and prefetch must be between 1 and 65535');
    }
    this.url = new URL(url);
    // amqplib then detects a silent broker within 24 seconds.
    if (!this.url.searchParams.has('heartbeat')) this.url.searchParams.set('heartbeat', '8');
  }

  /** Acknowledges each delivery once `settle` has resolved. Rejects when the subscription ends. */
  subscribe(settle: (delivery: ConsumeMessage) => Promise<void>, signal?: AbortSignal): Promise<void> {
    return this.connected(async (connection) => {
      const channel = await connection.createChannel();
      const events = new EventEmitter().on('error', () => {}); // Only the first error is of interest.
      const deliveries = on(events, 'delivery', { signal });
      const fail = (error?: Error) => events.emit('error', error ?? new Error('the connection was closed'));
      connection.on('close', fail);
      channel.on('error', fail);
      await channel.prefetch(this.prefetch);
      await channel.consume(this.name, (delivery) => events.emit('delivery', delivery));
      try {
        for await (const [delivery] of deliveries) {
          signal?.throwIfAborted();
          if (!delivery) throw new Error('RabbitMQ cancelled the consumer');
          await settle(delivery);
          channel.ack(delivery);
        }
      } finally {
        // Flushes the last acknowledgement, which a connection close could overtake.
        await within(5000, channel.close()).catch(() => {});
      }
    });
  }

  /**
   * Publishes a copy to the parking queue and waits for the confirm. It uses a separate connection, so that
   * a refused publish does not requeue the original.
   */
  park(
    { fields, properties, content }: ConsumeMessage,
    consumer: string,
    rejection: RejectedError,
  ): Promise<void> {
    const headers = {
      ...properties.headers,
      inbox_parked_reason: rejection.reason,
      inbox_parked_error: describe(rejection).slice(0, 1000),
      inbox_parked_attempts: { '!': 'int', value: rejection.attempts },
      inbox_parked_first_failure: { '!': 'timestamp', value: Math.floor(+rejection.firstFailedAt / 1000) },
      inbox_parked_consumer: consumer,
      inbox_parked_queue: this.name,
      inbox_parked_exchange: fields.exchange,
      inbox_parked_routing_key: fields.routingKey,
      // The copy must not be routed elsewhere, expire, or be refused for naming another user.
      CC: undefined,
    };
    const copy = { ...properties, headers, expiration: undefined, userId: undefined, deliveryMode: 2 };
    const parking = `${this.name}.parked`;
    return this.connected(async (connection) => {
      const channel = await connection.createConfirmChannel();
      const confirmed = new Promise<void>((resolve, reject) => {
        channel.on('error', reject);
        // An unroutable message is returned before it is confirmed.
        channel.on('return', () =>
          reject(new Error(`queue ${parking} is missing: run \`postrider queue declare\``)),
        );
        channel.sendToQueue(parking, content, { ...copy, mandatory: true }, (error) =>
          error ? reject(error) : resolve(),
        );
      });
      await within(60_000, confirmed);
    });
  }

  private async connected(use: (connection: ChannelModel) => Promise<void>): Promise<void> {
    // amqplib passes the signal to the socket. A silent broker would otherwise keep the socket open.
    const socket = new AbortController();
    const options = { timeout: 10_000, noDelay: true, signal: socket.signal };
    const connection = await connect(this.url.href, options);
    connection.on('error', () => {}); // The close event carries the same error.
    try {
      await use(connection);
    } finally {
      await within(5000, connection.close()).catch(() => socket.abort());
    }
  }
}
