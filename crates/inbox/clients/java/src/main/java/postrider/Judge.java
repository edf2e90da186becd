package postrider;

import java.time.Duration;
import java.util.List;

/**
 * Decides what the watchdog does about a wait. It performs no I/O and reads no clock.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/watchdog.json.
 */
final class Judge {
    /** The time in which a loop that holds messages can try a new connection. */
    private static final Duration LAST_TRY = Duration.ofSeconds(5);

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

    enum Decision { WAIT, UNREADY, ABORT }

    private Judge() {}

    /**
     * Ends a handler or a commit only on the server's evidence.
     *
     * @param late whether the deadline has passed since the last sign of life
     * @param seen the last two observations since that sign, oldest first
     * @param traffic whether the driver shows the bytes that move during a statement
     * @param answered whether the database has recently answered other statements of the loop
     */
    static Decision judge(Phase phase, boolean late, List<Seen> seen, Waiting waiting, boolean traffic,
            boolean answered) {
        if (!late) {
            return Decision.WAIT;
        } else if (phase == Phase.HEARTBEAT) {
            return Decision.ABORT;
        } else if (phase == Phase.ABORTED) {
            return Decision.UNREADY;
        } else if (phase == Phase.HANDLER && waiting != Waiting.YES) {
            boolean isGone = waiting == Waiting.UNKNOWN && seen.equals(List.of(Seen.GONE, Seen.GONE));
            return isGone ? Decision.ABORT : Decision.WAIT;
        }
        var last = seen.isEmpty() ? Seen.UNKNOWN : seen.get(seen.size() - 1);
        if (last == Seen.WORKING) {
            return Decision.WAIT;
        } else if (last == Seen.COMMITTING) {
            // The server would keep the session, and each new try would add another.
            return Decision.UNREADY;
        } else if (phase == Phase.STARTING || phase == Phase.LIBRARY) {
            return Decision.ABORT;
        }
        // One observation is not enough, because the answer may have been on its way.
        boolean isDead = seen.size() == 2 && seen.stream()
                .allMatch(it -> it == Seen.IDLE || it == Seen.GONE || it == Seen.TRANSFERRING && traffic);
        return isDead ? Decision.ABORT : answered ? Decision.WAIT : Decision.UNREADY;
    }

    /**
     * Whether a loop that has been unable to use the database for this long gives up its subscription. One that holds
     * no messages leaves first, so that it is not given those of another.
     */
    static boolean mustResign(Duration unable, Duration deadline, boolean holds) {
        return unable.compareTo(holds ? deadline.plus(LAST_TRY) : deadline) >= 0;
    }
}
