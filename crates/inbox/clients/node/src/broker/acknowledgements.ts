/** Groups the acknowledgements of one channel. It performs no I/O and reads no clock. */

/** The arguments of `basic.ack`. */
export type Acknowledgement = [tag: number, multiple: boolean];

export class Acknowledgements {
  /** The subscription of each delivery that has not been acknowledged, in the order of the tags. */
  private readonly outstanding = new Map<number, string>();
  private readonly settled = new Set<number>();
  private readonly settledBySubscription = new Map<string | undefined, number>();

  /** @param prefetch The limit of each subscription. */
  constructor(private readonly prefetch: number) {}

  deliver(tag: number, subscription: string): void {
    this.outstanding.set(tag, subscription);
  }

  /** Marks a delivery as finished. Returns whether such deliveries fill half of its subscription's prefetch. */
  settle(tag: number): boolean {
    const subscription = this.outstanding.get(tag);
    const count = (this.settledBySubscription.get(subscription) ?? 0) + 1;
    this.settledBySubscription.set(subscription, count);
    this.settled.add(tag);
    return count >= Math.floor(this.prefetch / 2);
  }

  /** Removes the finished deliveries, and returns acknowledgements that cover exactly those. */
  drain(): Acknowledgement[] {
    const result: Acknowledgement[] = [];
    // `multiple` covers every lower tag, so it can be used only up to the first unfinished delivery.
    for (const tag of this.outstanding.keys()) {
      if (!this.settled.delete(tag)) break;
      this.outstanding.delete(tag);
      result[0] = [tag, result.length > 0];
    }
    for (const tag of this.settled) {
      this.outstanding.delete(tag);
      result.push([tag, false]);
    }
    this.settled.clear();
    this.settledBySubscription.clear();
    return result;
  }
}
