/** The RabbitMQ side of the consumer loop. */

import { readFileSync } from 'node:fs';
import { type ChannelModel, connect } from 'amqplib';
import { within } from '../model/waiting';
import type { Log } from '../telemetry/log';
import { Census } from './census';
import { checkPartitions, exists, NOT_FOUND, prioritised, SET_PARTITIONS } from './partitions';
import { type Receiver, Subscription } from './subscription';
import { type Broker, parseAmqpUrls } from './url';

/** One year in milliseconds. */
const NO_TIMEOUT = { '!': 'long', value: 365 * 24 * 3600 * 1000 };

const PRECONDITION_FAILED = 406;

/** The time limit for opening a channel and subscribing. Each partition adds a second. */
const SETUP_MS = 35_000;

/** A smaller prefetch would make a busy partition wait for the broker after every message. */
const PARTITION_PREFETCH_MIN = 4;

/** A queue or its partitions. */
export class Queue {
  private brokers: Broker[];
  /** The limit of each subscription. */
  private readonly prefetch: number;
  /** The queues to consume from. Their priorities stay the same, so that a reconnection restores the balance. */
  private readonly sources: [name: string, consumerArguments: object][];

  constructor(
    urls: string,
    readonly name: string,
    prefetch: number,
    readonly partitions?: number,
  ) {
    this.brokers = parseAmqpUrls(urls);
    if (!name || !(prefetch >= 1 && prefetch <= 65535)) {
      throw new TypeError('queue must not be empty, and prefetch must be between 1 and 65535');
    }
    if (partitions != null && !(Number.isInteger(partitions) && partitions >= 1 && partitions <= 65535)) {
      throw new TypeError('partitions must be a whole number between 1 and 65535');
    }
    this.prefetch = partitions
      ? Math.max(PARTITION_PREFETCH_MIN, Math.ceil(prefetch / partitions))
      : prefetch;
    this.sources = partitions ? prioritised(name, partitions) : [[name, {}]];
  }

  /** What the URLs ask for in vain. */
  get warnings(): string[] {
    return this.brokers.flatMap(({ warnings }) => warnings);
  }

  /** Subscribes until `use` ends. With `ifUnattended`, it does nothing unless the queue has no consumer. */
  subscribe(
    log: Log,
    ifUnattended: boolean,
    receive: Receiver,
    use: (subscription: Subscription, census: Census) => Promise<void>,
  ): Promise<void> {
    return this.connected(async (connection) => {
      const census = new Census(connection, this.partitions ? `${this.name}.0` : this.name);
      if (ifUnattended && (await census.count()) !== 0) return;
      const onClose = (error?: Error) => receive(error ?? new Error('the connection was closed'));
      connection.on('close', onClose);
      let subscription: Subscription | undefined;
      try {
        subscription = await within(
          SETUP_MS + 1000 * (this.partitions ?? 0),
          this.start(connection, log, receive),
        );
        await use(subscription, census);
      } finally {
        connection.off('close', onClose);
        await subscription?.close();
      }
    });
  }

  private async start(connection: ChannelModel, log: Log, receive: Receiver): Promise<Subscription> {
    const { name, partitions } = this;
    if (partitions) await checkPartitions(connection, name, partitions, log);
    const consume = async (common: object) => {
      const subscription = new Subscription(await connection.createChannel(), this.prefetch);
      await subscription.start(
        this.sources.map(([queue, own]) => [queue, { ...common, ...own }]),
        receive,
      );
      return subscription;
    };
    try {
      // When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer,
      // which then overtakes the others.
      return await consume(this.prefetch > 1 ? { 'x-consumer-timeout': NO_TIMEOUT } : {});
    } catch (error) {
      const { code } = error as { code?: number };
      // RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
      if (code === PRECONDITION_FAILED) return consume({});
      if (code === NOT_FOUND && !partitions && (await exists(connection, `${name}.0`).catch(() => false))) {
        throw new Error(`the queue ${name} does not exist, but ${name}.0 does: ${SET_PARTITIONS}`);
      }
      throw error;
    }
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
    const { brokers } = this;
    let failure: unknown;
    for (const [index, { address, servername, files }] of brokers.entries()) {
      try {
        const tls = Object.fromEntries(files.map(([option, path]) => [option, readFileSync(path)]));
        const connection = await connect(address, { ...options, ...tls, servername });
        this.brokers = [...brokers.slice(index), ...brokers.slice(0, index)];
        return connection;
      } catch (error) {
        failure = error;
      }
    }
    throw failure;
  }
}
