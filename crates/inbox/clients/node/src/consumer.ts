/**
 * The consumer loop.
 *
 * A message is acknowledged only after it was committed or parked, and is never requeued. If the broker
 * connection is lost, the loop finishes the current message before it subscribes again. An outage of the
 * database or the parking queue therefore costs at most one delivery, however long it lasts.
 */

import type { ConsumeMessage } from 'amqplib';
import { Queue } from './broker';
import { RejectedError } from './errors';
import type { Inbox } from './inbox';
import { type Handler, Processor, type ProcessorOptions } from './processor';
import { Outage, warn } from './retry';

export interface ConsumeOptions extends ProcessorOptions {
  /** Messages that cannot be handled go to the queue `<queue>.parked`. */
  queue: string;
  amqpUrl: string;
  /** How many unacknowledged messages RabbitMQ may deliver. Default: 1. */
  prefetch?: number;
}

/** Handles each message of a queue once, in order, until `options.signal` is aborted. */
export async function consume(
  inbox: Inbox | string,
  handler: Handler,
  options: ConsumeOptions,
): Promise<void> {
  const queue = new Queue(options.amqpUrl, options.queue, options.prefetch ?? 1);
  const processor = new Processor(inbox, options);
  const outage = new Outage(`cannot consume from ${options.queue}`, options);

  async function settle(delivery: ConsumeMessage): Promise<void> {
    const { messageId: id = '', type, headers } = delivery.properties;
    try {
      const outcome = await processor.process(
        { id, type, headers: { ...headers }, body: delivery.content },
        handler,
      );
      options.logger?.debug?.(`${id}: ${outcome}`);
    } catch (error) {
      if (!(error instanceof RejectedError)) throw error;
      await park(delivery, error);
      warn(options, `${id}: ${error.reason}, parked: ${error.message}`);
    }
    outage.failures = 0;
  }

  async function park(delivery: ConsumeMessage, rejection: RejectedError): Promise<void> {
    const parking = new Outage(`cannot park message ${delivery.properties.messageId}`, options);
    for (;;) {
      try {
        return await queue.park(delivery, processor.inbox.consumer, rejection);
      } catch (error) {
        await parking.waitAfter(error);
      }
    }
  }

  try {
    for (;;) {
      await processor
        .check()
        .then(() => queue.subscribe(settle, options.signal))
        .catch((error) => outage.waitAfter(error));
    }
  } catch (error) {
    if (!options.signal?.aborted) throw error;
  } finally {
    await processor.close();
  }
}
