/** The pauses between tries. */

/** A pause that is 100 ms after the first failure. */
export function doublingMs(failures: number, longestMs: number): number {
  return Math.min(longestMs, 100 * 2 ** (failures - 1));
}

export function jittered(ms: number): number {
  return ms * (0.8 + 0.4 * Math.random());
}

export function backoffMs(failures: number, longestMs: number): number {
  return jittered(doublingMs(failures, longestMs));
}
