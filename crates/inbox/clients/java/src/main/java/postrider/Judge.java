package postrider;

import java.time.Duration;
import java.util.Collections;
import java.util.List;

/**
 * Decides what the watchdog does about a wait. It performs no I/O and reads no clock.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.
 */
final class Judge {
    /**
     * The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs
     * to notice an outage and to ask for the other consumers.
     */
    private static final Duration HEAD_START = Duration.ofSeconds(10);

    /** What a transaction is waiting for. */
    enum Phase {
        STARTING, // A connection, or the first answer.
        LIBRARY, // A later statement of the library, or a rollback.
        COMMIT, // A commit may have been sent.
        HANDLER,
        ABORTED, // The watchdog has closed the connection, but the call has not returned.
        HEARTBEAT // Any part of the watchdog's own transactions.
    }

    /** What a heartbeat has found out about a session. */
    enum Seen {
        WORKING,
        COMMITTING, // It waits for a synchronous standby.
        IDLE,
        TRANSFERRING, // A statement waits for the client to send or receive.
        GONE,
        UNKNOWN
    }

    /** Whether a handler is waiting for the database. */
    enum Waiting { YES, NO, UNKNOWN }

    enum Decision {
        WAIT,
        UNREADY,
        ABORT, // This also makes the loop unready.
        DISCARD // This only ends the wait.
    }

    /**
     * What a loop knows about the other consumers of its queue.
     *
     * @param joinedAgo the time since a consumer last subscribed, or since this loop last gave up its subscription
     * @param redeliveredAgo the time since the loop received a redelivered message
     * @param partitions whether the queue has partitions, which have no delivery limit
     */
    record Peers(Duration joinedAgo, Duration redeliveredAgo, boolean partitions) {
        static final Duration NEVER = Duration.ofDays(36_500);
    }

    private Judge() {}

    /**
     * Until a shutdown, this ends a handler or a commit only on the server's evidence.
     *
     * @param late whether the deadline has passed since the last sign of life
     * @param seen the last two observations since that sign, oldest first
     * @param traffic whether the driver shows the bytes that move during a statement
     * @param answered whether the database has recently answered other statements of the loop
     */
    static Decision judge(Phase phase, boolean late, List<Seen> seen, Waiting waiting, boolean traffic,
            boolean answered, boolean stopping) {
        if (!late) {
            return Decision.WAIT;
        } else if (phase == Phase.HEARTBEAT) {
            return Decision.DISCARD;
        } else if (phase == Phase.ABORTED) {
            return Decision.ABORT;
        } else if (phase == Phase.HANDLER && waiting != Waiting.YES) {
            boolean isGone = waiting == Waiting.UNKNOWN && seen.equals(List.of(Seen.GONE, Seen.GONE));
            return isGone ? Decision.ABORT : Decision.WAIT;
        }
        var last = seen.isEmpty() ? Seen.UNKNOWN : seen.getLast();
        // A shutdown can leave a session behind, because no other attempt will replace it.
        var overdue = stopping ? Decision.ABORT : Decision.UNREADY;
        if (last == Seen.WORKING) {
            return Decision.WAIT;
        } else if (last == Seen.COMMITTING) {
            // The server would keep the session, and each new try would add another.
            return overdue;
        } else if (phase == Phase.STARTING || phase == Phase.LIBRARY) {
            return phase == Phase.STARTING && answered ? Decision.DISCARD : Decision.ABORT;
        }
        // One observation is not enough, because the answer may have been on its way.
        boolean isDead = seen.size() == 2 && seen.stream()
                .allMatch(it -> it == Seen.IDLE || it == Seen.GONE || it == Seen.TRANSFERRING && traffic);
        return isDead ? Decision.ABORT : answered ? Decision.WAIT : overdue;
    }

    /**
     * Whether a loop has been unable to use the database for so long that it asks for its {@link Peers}. One that holds
     * no messages leaves first, so that it is not given those of another.
     */
    static boolean isOverdue(Duration unable, Duration deadline, boolean holds) {
        return unable.compareTo(holds ? deadline.plus(HEAD_START) : deadline) >= 0;
    }

    /** Whether a loop that has been unable to use the database for this long gives up its subscription. */
    static boolean mustResign(Duration unable, Duration deadline, boolean holds, Peers peers) {
        // A message that arrives this late was probably given up in the same outage, by this loop or another.
        // That does not apply to a standby that was about to leave.
        var late = deadline.plus(HEAD_START.dividedBy(2));
        boolean wasPassedOn = unable.minus(peers.redeliveredAgo()).compareTo(late) >= 0
                && peers.redeliveredAgo().compareTo(peers.joinedAgo()) <= 0;
        // An idle loop that has subscribed during the outage is there because nobody else was.
        boolean isLast = peers.joinedAgo().compareTo(unable) < 0;
        boolean mustStay = holds ? wasPassedOn && !peers.partitions() : isLast;
        return isOverdue(Collections.min(List.of(unable, peers.joinedAgo())), deadline, holds) && !mustStay;
    }

    /**
     * Whether a loop that has left, and still cannot work, returns to a queue that has no consumer.
     *
     * <p>It would then keep its messages, and so block a standby that recovers first. Only partitions move on.
     */
    static boolean mayReturn(boolean partitions) {
        return partitions;
    }
}
