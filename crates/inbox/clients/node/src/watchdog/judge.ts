/**
 * Decides what the watchdog does about a wait for the database. It performs no I/O and reads no clock.
 *
 * The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.
 */

export type Phase =
  | 'starting' // The library waits for a connection, or for the first answer on it.
  | 'library' // It waits for a later statement, or for a rollback.
  | 'commit' // A commit may have been sent.
  | 'handler'
  | 'aborted' // The watchdog has closed the connection, but the call has not returned.
  | 'heartbeat'; // The transaction is the watchdog's own.

/** What a heartbeat has seen of a session. `committing` is a wait for a synchronous standby. */
export type Seen = 'working' | 'committing' | 'idle' | 'transferring' | 'gone' | 'unknown';

/** Whether a handler is waiting for the database. */
export type Waiting = 'yes' | 'no' | 'unknown';

export type Verdict = 'wait' | 'unready' | 'abort';

export interface Situation {
  phase: Phase;
  /** Whether the connection has shown no sign of life for the whole deadline. */
  late: boolean;
  /** The observations since the last sign, oldest first. */
  seen: Seen[];
  waiting: Waiting;
  /** Whether the driver would show bytes that move during a statement. */
  traffic: boolean;
  /** Whether the database has recently answered other transactions of the loop. */
  answered: boolean;
}

/** The time that a loop with unacknowledged messages gets for trying a new connection. */
const LAST_CHANCE_MS = 5000;

/** A handler or a commit is aborted only if the server has shown that no answer will come. */
export function judge({ phase, late, seen, waiting, traffic, answered }: Situation): Verdict {
  if (!late) return 'wait';
  if (phase === 'heartbeat') return 'abort';
  if (phase === 'aborted') return 'unready';
  if (phase === 'handler' && waiting !== 'yes') {
    return waiting === 'unknown' && confirms(seen, ['gone']) ? 'abort' : 'wait';
  }
  if (seen.at(-1) === 'working') return 'wait';
  // The server would keep the session, and the next attempt would open another.
  if (seen.at(-1) === 'committing') return 'unready';
  if (phase === 'starting' || phase === 'library') return 'abort';
  if (confirms(seen, traffic ? ['idle', 'gone', 'transferring'] : ['idle', 'gone'])) return 'abort';
  return answered ? 'wait' : 'unready';
}

/** One heartbeat is not enough, because the answer may have been on its way just then. */
function confirms(seen: Seen[], evidence: Seen[]): boolean {
  return seen.length >= 2 && seen.slice(-2).every((it) => evidence.includes(it));
}

/**
 * Whether a loop that has been unable to work for so long gives up its subscription.
 *
 * If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass the
 * messages on to them, which uses up a delivery.
 */
export function mustResign(unableMs: number, deadlineMs: number, holds: boolean): boolean {
  return unableMs >= deadlineMs + (holds ? LAST_CHANCE_MS : 0);
}
