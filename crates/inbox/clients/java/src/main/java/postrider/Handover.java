package postrider;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import postrider.Judge.Peers;

/**
 * Collects what {@link Judge#mustResign} needs to know about the other consumers of a queue.
 *
 * <p>RabbitMQ does not count the standbys of a quorum queue, so a count shows that a loop is the last only after a
 * test.
 */
final class Handover {
    /** The pause before the consumers are counted is random, so that loops with one outage leave one after another. */
    private static final long SPREAD_NANOS = TimeUnit.SECONDS.toNanos(2);

    private final Health health;
    private final Duration deadline;
    private final boolean hasPartitions;
    // These are values of System.nanoTime, or null.
    private volatile Long joinedAt;
    private volatile Long redeliveredAt;
    private volatile Long countAt;
    /** The last count of the other consumers in this outage, or null. */
    private volatile Integer others;
    /** Whether RabbitMQ counts all consumers of the queue, or null if this subscription has not tested that. */
    private volatile Boolean countsAll;

    Handover(Health health, Duration deadline, boolean hasPartitions) {
        this.health = health;
        this.deadline = deadline;
        this.hasPartitions = hasPartitions;
    }

    void noteSubscribing() {
        noteJoined();
        countsAll = null;
    }

    void noteRedelivery() {
        redeliveredAt = System.nanoTime();
    }

    /**
     * Takes a function that asks for the number of all consumers, which is null if RabbitMQ does not tell, and one that
     * tests whether that number includes standbys.
     */
    boolean mustResign(BooleanSupplier holds, Supplier<Integer> count, BooleanSupplier testCount) {
        if (countsAll == null && !hasPartitions && health.unableFor().isPositive() && !holds.getAsBoolean()) {
            countsAll = testCount.getAsBoolean();
        }
        if (!Judge.isOverdue(health.unableFor(), deadline, holds.getAsBoolean())) {
            others = null;
            countAt = null;
            return false;
        }
        if (countAt == null) {
            countAt = System.nanoTime() + ThreadLocalRandom.current().nextLong(SPREAD_NANOS);
        }
        if (System.nanoTime() - countAt < 0) {
            return false;
        }
        countAt = null;
        var consumers = count.get();
        if (consumers != null && consumers == 0) {
            return false; // A quorum queue reports that if its leader is slow.
        }
        var earlier = others;
        others = consumers == null ? null : Integer.valueOf(consumers - 1);
        if (others != null && earlier != null && others > earlier) {
            noteJoined();
        }
        boolean isAlone = Boolean.TRUE.equals(countsAll) && Integer.valueOf(0).equals(others);
        var peers = new Peers(since(joinedAt), since(redeliveredAt), hasPartitions, isAlone);
        boolean resigns = Judge.mustResign(health.unableFor(), deadline, holds.getAsBoolean(), peers);
        if (resigns) {
            noteJoined(); // The loop may return at once, if the queue has no other consumer.
        }
        return resigns;
    }

    /** Notes that this loop or another subscribes. */
    private void noteJoined() {
        joinedAt = System.nanoTime();
    }

    private static Duration since(Long time) {
        return time == null ? Peers.NEVER : Duration.ofNanos(System.nanoTime() - time);
    }
}
