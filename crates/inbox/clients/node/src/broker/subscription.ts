/** A channel that consumes from a queue, or from all of its partitions. */

import type { Channel, ConsumeMessage } from 'amqplib';
import { within } from '../model/waiting';
import { Acknowledgements } from './acknowledgements';

/** The longest time for which the acknowledgement of a finished message waits for others. */
const ACKNOWLEDGE_WITHIN_MS = 200;

/** Gets each delivery, and the errors that end the subscription. */
export type Receiver = (item: ConsumeMessage | Error) => void;

export class Subscription {
  private readonly acknowledgements: Acknowledgements;
  private timer?: NodeJS.Timeout;
  private isOpen = true;
  private closing?: Promise<void>;

  constructor(
    private readonly channel: Channel,
    private readonly prefetch: number,
  ) {
    this.acknowledgements = new Acknowledgements(prefetch);
    channel.on('close', () => {
      this.isOpen = false;
    });
  }

  /** Consumes from each queue with its arguments. `receive` gets nothing unless all of them succeed. */
  async start(queues: [name: string, consumerArguments: object][], receive: Receiver): Promise<void> {
    const early: (ConsumeMessage | Error)[] = [];
    let forward: Receiver = (item) => early.push(item);
    const onDelivery = (item: ConsumeMessage | null) => {
      if (item) this.acknowledgements.deliver(item.fields.deliveryTag, item.fields.consumerTag);
      forward(item ?? new Error('RabbitMQ cancelled the consumer'));
    };
    this.channel.on('error', (error) => forward(error));
    await this.channel.prefetch(this.prefetch);
    for (const [name, consumerArguments] of queues) {
      await this.channel.consume(name, onDelivery, { arguments: consumerArguments });
    }
    forward = receive;
    for (const item of early.splice(0)) receive(item);
  }

  /** Acknowledges the deliveries now, or soon together with later ones. */
  acknowledge(deliveries: ConsumeMessage[]): void {
    const urgent = deliveries.map(({ fields }) => this.acknowledgements.settle(fields.deliveryTag));
    if (urgent.includes(true)) this.flush();
    else if (deliveries.length > 0) this.timer ??= setTimeout(() => this.flush(), ACKNOWLEDGE_WITHIN_MS);
  }

  /** Sends the acknowledgements that are waiting. */
  flush(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    try {
      for (const [deliveryTag, multiple] of this.acknowledgements.drain()) {
        if (this.isOpen) this.channel.ack({ fields: { deliveryTag } } as ConsumeMessage, multiple);
      }
    } catch {
      // The connection is closing, and its event ends the subscription.
    }
  }

  /** Waits until the broker has the last acknowledgement, which closing the connection could overtake. */
  close(): Promise<void> {
    this.flush();
    this.isOpen = false;
    this.closing ??= within(5000, this.channel.close()).catch(() => {});
    return this.closing;
  }
}
