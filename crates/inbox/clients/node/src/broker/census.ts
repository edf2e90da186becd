/** Asks RabbitMQ about the consumers of a queue, on the connection of one subscription. */

import type { ChannelModel } from 'amqplib';
import { within } from '../model/waiting';
import { inspect } from './partitions';

const ANSWER_MS = 35_000;

export class Census {
  /** Whether `test` has shown that the count includes every consumer. */
  countsAll = false;
  private isTested = false;

  constructor(
    private readonly connection: ChannelModel,
    private readonly queue: string,
  ) {}

  /** Returns how many consumers are subscribed, or null if RabbitMQ does not tell. */
  async count(): Promise<number | null> {
    const answer = await within(ANSWER_MS, inspect(this.connection, this.queue)).catch(() => undefined);
    return answer?.consumerCount ?? null;
  }

  /**
   * Subscribes a second time and looks whether that is counted, because a quorum queue with a single active consumer
   * always reports one. Only the first call does anything, and it never rejects.
   */
  async test(): Promise<void> {
    if (this.isTested) return;
    this.isTested = true;
    this.countsAll = (await within(ANSWER_MS, this.countWithSecondConsumer()).catch(() => 0)) >= 2;
  }

  private async countWithSecondConsumer(): Promise<number> {
    const channel = await this.connection.createChannel();
    channel.on('error', () => {}); // The call rejects with the same error.
    try {
      await channel.prefetch(1);
      // The low priority leaves the messages to the loop's own subscription.
      await channel.consume(this.queue, () => {}, { arguments: { 'x-priority': { '!': 'int', value: -1 } } });
      return (await channel.checkQueue(this.queue)).consumerCount;
    } finally {
      await channel.close();
    }
  }
}
