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

/** `abort` also makes the loop unready, while `discard` only ends the wait. */
export type Verdict = 'wait' | 'unready' | 'abort' | 'discard';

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
  stopping: boolean;
}

/** What a loop knows about the other consumers of its queue. */
export interface Peers {
  /** The time since a consumer last subscribed, or since this loop last gave up its subscription. */
  joinedAgoMs: number;
  /** The time since the loop received a redelivered message. */
  redeliveredAgoMs: number;
  /** Whether the queue has partitions, which have no delivery limit. */
  partitions: boolean;
}

/**
 * The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs
 * to notice an outage and to ask for the other consumers.
 */
const HEAD_START_MS = 10_000;

/** Until a shutdown, a handler or a commit is aborted only if the server shows that no answer will come. */
export function judge({ phase, late, seen, waiting, traffic, answered, stopping }: Situation): Verdict {
  if (!late) return 'wait';
  if (phase === 'heartbeat') return 'discard';
  if (phase === 'aborted') return 'abort';
  if (phase === 'handler' && waiting !== 'yes') {
    return waiting === 'unknown' && confirms(seen, ['gone']) ? 'abort' : 'wait';
  }
  if (seen.at(-1) === 'working') return 'wait';
  // A shutdown can leave a session behind, because no other attempt will replace it.
  const overdue = stopping ? 'abort' : 'unready';
  // The server would keep the session, and the next attempt would open another.
  if (seen.at(-1) === 'committing') return overdue;
  if (phase === 'starting' && answered) return 'discard';
  if (phase === 'starting' || phase === 'library') return 'abort';
  if (confirms(seen, traffic ? ['idle', 'gone', 'transferring'] : ['idle', 'gone'])) return 'abort';
  return answered ? 'wait' : overdue;
}

/** One heartbeat is not enough, because the answer may have been on its way just then. */
function confirms(seen: Seen[], evidence: Seen[]): boolean {
  return seen.length >= 2 && seen.slice(-2).every((it) => evidence.includes(it));
}

/**
 * Whether a loop has been unable to work for so long that it asks for its `Peers`.
 *
 * If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass the
 * messages on to them, which uses up a delivery.
 */
export function isOverdue(unableMs: number, deadlineMs: number, holds: boolean): boolean {
  return unableMs >= deadlineMs + (holds ? HEAD_START_MS : 0);
}

/** Whether a loop that has been unable to work for so long gives up its subscription. */
export function mustResign(unableMs: number, deadlineMs: number, holds: boolean, peers: Peers): boolean {
  const { joinedAgoMs, redeliveredAgoMs, partitions } = peers;
  // A message that arrives this late was probably given up in the same outage, by this loop or another.
  // That does not apply to a standby that was about to leave.
  const lateMs = deadlineMs + HEAD_START_MS / 2;
  const wasPassedOn = unableMs - redeliveredAgoMs >= lateMs && redeliveredAgoMs <= joinedAgoMs;
  // An idle loop that has subscribed during the outage is there because nobody else was.
  const isLast = joinedAgoMs < unableMs;
  const mustStay = holds ? wasPassedOn && !partitions : isLast;
  return isOverdue(Math.min(unableMs, joinedAgoMs), deadlineMs, holds) && !mustStay;
}
