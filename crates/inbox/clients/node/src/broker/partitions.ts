/** The queues that `postrider queue declare --partitions` creates. */

import { randomInt } from 'node:crypto';
import type { ChannelModel, Replies } from 'amqplib';
import { shuffled } from '../model/waiting';
import type { Log } from '../telemetry/log';

const ACCESS_REFUSED = 403;
export const NOT_FOUND = 404;

export const SET_PARTITIONS =
  'set partitions to the number that was given to `postrider queue declare --partitions`';

/**
 * Returns each partition with a consumer priority. RabbitMQ gives a partition to the replica with the highest one.
 * Ranks spread the partitions more evenly than independent random numbers would.
 */
export function prioritised(queue: string, partitions: number): [name: string, consumerArguments: object][] {
  return shuffled(Array.from({ length: partitions }, (_, index) => `${queue}.${index}`)).map((name, rank) => [
    name,
    { 'x-priority': { '!': 'int', value: 1000 * rank + randomInt(1000) } },
  ]);
}

/** Rejects if the broker has another number of partitions, and warns if it cannot balance them. */
export async function checkPartitions(
  connection: ChannelModel,
  queue: string,
  partitions: number,
  log: Log,
): Promise<void> {
  // A subscription that failed at a later partition would cost the messages of the earlier ones a delivery.
  for (let index = partitions; index >= 0; index--) {
    const name = `${queue}.${index}`;
    const found = await exists(connection, name);
    if (found === undefined) {
      log.warnOnce(
        'the number of partitions cannot be checked: give the RabbitMQ user the configure permission for ' +
          `${queue}.0 to ${queue}.${partitions}`,
      );
    } else if (index === partitions ? found : !found) {
      const problem = found ? 'exists too' : 'does not exist';
      throw new Error(`partitions is ${partitions}, but the queue ${name} ${problem}: ${SET_PARTITIONS}`);
    }
  }
  if (Number.parseInt(connection.connection.serverProperties.version, 10) < 4) {
    log.warnOnce(
      'RabbitMQ 3 does not balance partitions: one replica may get all of them, and the others take over when it stops',
    );
  }
}

/** Returns undefined if the broker refuses to tell. */
export async function exists(connection: ChannelModel, queue: string): Promise<boolean | undefined> {
  try {
    await inspect(connection, queue);
  } catch (error) {
    const { code } = error as { code?: number };
    if (code === NOT_FOUND) return false;
    if (code === ACCESS_REFUSED) return undefined;
    throw error;
  }
  return true;
}

/** A negative answer closes the channel, so this opens its own. */
export async function inspect(connection: ChannelModel, queue: string): Promise<Replies.AssertQueue> {
  const channel = await connection.createChannel();
  channel.on('error', () => {}); // The call rejects with the same error.
  const answer = await channel.checkQueue(queue);
  await channel.close();
  return answer;
}
