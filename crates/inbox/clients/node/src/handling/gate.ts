/** Lets handlers run concurrently, except that one which must run alone excludes all others. */
export class Gate {
  private running = 0;
  private exclusive = false;
  /** Callers enter in order, so that those who must run alone are not starved. */
  private readonly waiting: { alone: boolean; enter(): void }[] = [];

  async run<R>(alone: boolean, work: () => Promise<R>): Promise<R> {
    if (this.waiting.length > 0 || !this.tryEnter(alone)) {
      await new Promise<void>((enter) => this.waiting.push({ alone, enter }));
    }
    try {
      return await work();
    } finally {
      this.running--;
      this.exclusive = false;
      while (this.waiting[0] && this.tryEnter(this.waiting[0].alone)) this.waiting.shift()?.enter();
    }
  }

  private tryEnter(alone: boolean): boolean {
    if (this.exclusive || (alone && this.running > 0)) return false;
    this.running++;
    this.exclusive = alone;
    return true;
  }
}
