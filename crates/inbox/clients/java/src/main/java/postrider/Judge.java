package postrider;

import java.time.Duration;
import java.util.Collections;
import java.util.List;

/**
 * Decides when to end a wait, and when to leave a queue. It performs no I/O and reads no clock.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/deadlines.json.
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
        LIBRARY, // A later statement of the library, a rollback, or a commit that does not wait for standbys.
        COMMIT, // A commit with a ticket may have been sent.
        HANDLER,
        HOOKS, // The application's code runs after the commit.
        ABORTED // The connection has been closed, but the call has not returned.
    }

    enum Decision {
        WAIT,
        UNREADY,
        ABORT, // This also makes the loop unready.
        DISCARD, // This only ends the wait.
        DISCONNECT, // This only closes the socket, so the handler's time limit still applies.
        TIME_OUT,
        STUCK
    }

    /**
     * What a loop knows about the other consumers of its queue.
     *
     * @param joinedAgo the time since a consumer last subscribed, or since this loop last gave up its subscription
     * @param redeliveredAgo the time since the loop received a redelivered message
     * @param partitions whether the queue has partitions, which have no delivery limit
     * @param alone whether RabbitMQ counts all consumers of this queue, and has reported no other
     */
    record Peers(Duration joinedAgo, Duration redeliveredAgo, boolean partitions, boolean alone) {
        static final Duration NEVER = Duration.ofDays(36_500);
    }

    private Judge() {}

    /**
     * Decides about one wait.
     *
     * @param late whether the application's code has passed its time limit, or the database its deadline
     * @param answered whether the database has recently answered other statements of the library
     * @param ended whether the server has said that the transaction is no longer in progress. For a handler, only
     *     a restart or a failover counts, because its own error or rollback also ends the transaction.
     */
    static Decision judge(Phase phase, boolean late, boolean answered, boolean ended, boolean stopping) {
        if (!late) {
            return phase == Phase.HANDLER && ended ? Decision.DISCONNECT : Decision.WAIT;
        }
        return switch (phase) {
            case STARTING -> answered ? Decision.DISCARD : Decision.ABORT;
            case LIBRARY, ABORTED -> Decision.ABORT;
            // The server keeps a session that waits for a standby, so each new try would add another.
            case COMMIT -> ended || stopping ? Decision.ABORT : Decision.UNREADY;
            case HANDLER -> Decision.TIME_OUT;
            case HOOKS -> Decision.STUCK;
        };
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
        // Nobody would take over from a loop that is alone, and RabbitMQ would delete an auto-delete queue.
        boolean mustStay = peers.alone() || (holds ? wasPassedOn && !peers.partitions() : isLast);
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
