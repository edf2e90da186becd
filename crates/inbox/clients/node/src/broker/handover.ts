/**
 * Collects what `mustResign` needs to know about the other consumers of a queue.
 *
 * RabbitMQ does not count the standbys of a quorum queue, so a count alone cannot show that a loop is the last.
 */

import { isOverdue, mustResign } from '../deadlines/judge';
import type { Health } from '../telemetry/status';
import type { Census } from './census';

/** The pause before the consumers are counted is random, so that loops with one outage leave one after another. */
const SPREAD_MS = 2000;

export class Handover {
  private joinedAt = -Infinity;
  private redeliveredAt = -Infinity;
  private countAt?: number;
  /** The last count of the other consumers in this outage. */
  private others: number | null = null;

  constructor(
    private readonly health: Health,
    private readonly deadlineMs: number,
    private readonly partitions: boolean,
  ) {}

  /** Notes that this loop or another subscribes. */
  noteJoined(): void {
    this.joinedAt = performance.now();
  }

  noteRedelivery(): void {
    this.redeliveredAt = performance.now();
  }

  async mustResign(holds: () => boolean, census: Census): Promise<boolean> {
    const { health, deadlineMs, partitions } = this;
    if (health.unableMs > 0 && !partitions && !holds()) void census.test();
    if (!isOverdue(health.unableMs, deadlineMs, holds())) {
      [this.countAt, this.others] = [undefined, null];
      return false;
    }
    this.countAt ??= performance.now() + Math.random() * SPREAD_MS;
    if (performance.now() < this.countAt) return false;
    this.countAt = Infinity; // Other calls return at once until the answer has come.
    const consumers = await census.count();
    this.countAt = undefined;
    if (consumers === 0) return false; // A quorum queue reports that if its leader is slow.
    const others = consumers === null ? null : consumers - 1;
    if (others !== null && this.others !== null && others > this.others) this.noteJoined();
    this.others = others;
    const now = performance.now();
    const times = { joinedAgoMs: now - this.joinedAt, redeliveredAgoMs: now - this.redeliveredAt };
    const peers = { partitions, alone: census.countsAll && others === 0, ...times };
    const resigns = mustResign(health.unableMs, deadlineMs, holds(), peers);
    if (resigns) this.noteJoined(); // The loop may return at once, if the queue has no other consumer.
    return resigns;
  }
}
