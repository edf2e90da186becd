/**
 * Decides what the watchdog does about a call or a wait that is late. It performs no I/O and reads no clock.
 *
 * The libraries of all languages are tested against the same cases, in crates/inbox/tests/deadlines.json.
 */

export type Phase =
  | 'starting' // The library waits for a connection, or for the first answer on it.
  | 'library' // It waits for a later statement, a rollback, or a commit without a ticket.
  | 'commit' // A commit that can wait for a standby may have been sent.
  | 'handler'
  | 'hooks'; // A `Database` runs the application's code after its commit.

/**
 * `abort` ends a wait and makes the loop unready, while `discard` only ends the wait. `disconnect` only closes the
 * socket, so the handler's time limit still applies.
 */
export type Verdict = 'wait' | 'unready' | 'abort' | 'discard' | 'time_out' | 'stuck' | 'disconnect';

export interface Situation {
  phase: Phase;
  /** Whether the application's code has exceeded the handler's limit, or the database the deadline. */
  late: boolean;
  /** Whether the database has recently answered other transactions of the loop. */
  answered: boolean;
  /** Whether the server has said that the transaction is over. For a handler, only a restart or a failover counts. */
  ended: boolean;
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
  /** Whether the broker counts every consumer of this queue, and has counted no other. */
  alone: boolean;
}

/**
 * The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs
 * to notice an outage and to ask for the other consumers.
 */
const HEAD_START_MS = 10_000;

export function judge({ phase, late, answered, ended, stopping }: Situation): Verdict {
  if (!late) return phase === 'handler' && ended ? 'disconnect' : 'wait';
  if (phase === 'handler') return 'time_out';
  if (phase === 'hooks') return 'stuck';
  if (phase === 'starting' && answered) return 'discard';
  // The server would keep a session that waits for a standby, and each further attempt would open another.
  return phase === 'commit' && !ended && !stopping ? 'unready' : 'abort';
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
  const { joinedAgoMs, redeliveredAgoMs, partitions, alone } = peers;
  // Nobody would take over, and the broker would delete an auto-delete queue.
  if (alone) return false;
  // A message that arrives this late was probably given up in the same outage, by this loop or another.
  // That does not apply to a standby that was about to leave.
  const lateMs = deadlineMs + HEAD_START_MS / 2;
  const wasPassedOn = unableMs - redeliveredAgoMs >= lateMs && redeliveredAgoMs <= joinedAgoMs;
  // An idle loop that has subscribed during the outage is there because nobody else was.
  const isLast = joinedAgoMs < unableMs;
  const mustStay = holds ? wasPassedOn && !partitions : isLast;
  return isOverdue(Math.min(unableMs, joinedAgoMs), deadlineMs, holds) && !mustStay;
}
