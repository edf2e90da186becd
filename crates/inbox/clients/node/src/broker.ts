/** The RabbitMQ side of the consumer loop: receiving and parking. */

import { type ChannelModel, type ConsumeMessage, connect } from 'amqplib';
import { describe, type RejectedError } from './errors';
import { originalRoute } from './job';
import { within } from './retry';

/** One year in milliseconds. */
const NO_TIMEOUT = { '!': 'long', value: 365 * 24 * 3600 * 1000 };

const PRECONDITION_FAILED = 406;

/** A queue and its parking queue. */
export class Queue {
  private urls: string[];

  constructor(
    urls: string,
    private readonly name: string,
    private readonly prefetch: number,
  ) {
    if (!/^amqps?:\/\//.test(urls)) throw new TypeError('amqpUrl must start with amqp:// or amqps://');
    if (!name || !(prefetch >= 1 && prefetch <= 65535)) {
      throw new TypeError('queue must not be empty, and prefetch must be between 1 and 65535');
    }
    this.urls = String(urls)
      .split(/,\s*(?=amqps?:\/\/)/)
      .map((text) => {
        const url = new URL(text);
        // amqplib then detects a silent broker within 24 seconds.
        if (!url.searchParams.has('heartbeat')) url.searchParams.set('heartbeat', '8');
        return url.href;
      });
  }

  /** Subscribes until `use` ends. `receive` gets each delivery, and the errors that end the subscription. */
  subscribe(
    receive: (item: ConsumeMessage | Error) => void,
    use: (acknowledge: (delivery: ConsumeMessage) => void) => Promise<void>,
  ): Promise<void> {
    return this.connected(async (connection) => {
      connection.on('close', (error) => receive(error ?? new Error('the connection was closed')));
      let isOpen = true;
      const consume = async (consumerArguments: object) => {
        const channel = await connection.createChannel();
        let isConsuming = false;
        // Before the subscription is confirmed, the failed call reports the error.
        channel.on('error', (error) => isConsuming && receive(error));
        channel.on('close', () => {
          isOpen &&= !isConsuming;
        });
        await channel.prefetch(this.prefetch);
        await channel.consume(
          this.name,
          (item) => receive(item ?? new Error('RabbitMQ cancelled the consumer')),
          { arguments: consumerArguments },
        );
        isConsuming = true;
        return channel;
      };
      // When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
      // which then overtakes the others.
      const channel = await consume(this.prefetch > 1 ? { 'x-consumer-timeout': NO_TIMEOUT } : {}).catch(
        (error) => {
          // RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
          if (error.code !== PRECONDITION_FAILED) throw error;
          return consume({});
        },
      );
      try {
        await use((delivery) => isOpen && channel.ack(delivery));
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
    const { exchange, routingKey } = originalRoute(fields.exchange, properties.headers) ?? fields;
    const headers = {
      ...properties.headers,
      inbox_parked_reason: rejection.reason,
      inbox_parked_error: describe(rejection).slice(0, 1000),
      inbox_parked_attempts: { '!': 'int', value: rejection.attempts },
      inbox_parked_first_failure: { '!': 'timestamp', value: Math.floor(+rejection.firstFailedAt / 1000) },
      inbox_parked_consumer: consumer,
      inbox_parked_queue: this.name,
      inbox_parked_exchange: exchange,
      inbox_parked_routing_key: routingKey,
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
    const connection = await this.connect(options);
    connection.on('error', () => {}); // The close event carries the same error.
    try {
      await use(connection);
    } finally {
      await within(5000, connection.close()).catch(() => socket.abort());
    }
  }

  /** Tries each broker, beginning with the one that worked last. */
  private async connect(options: object): Promise<ChannelModel> {
    const urls = this.urls;
    let failure: unknown;
    for (const [index, url] of urls.entries()) {
      try {
        const connection = await connect(url, options);
        this.urls = [...urls.slice(index), ...urls.slice(0, index)];
        return connection;
      } catch (error) {
        failure = error;
      }
    }
    throw failure;
  }
}
