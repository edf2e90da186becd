package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/** Ends an attempt while messages are deferred: it stores a delivery, or settles a retry. It is thread-safe. */
final class Saver {
    private static final Logger LOG = System.getLogger("postrider");

    private static final String FULL = "the deferred messages have reached their limit in postrider.inbox_limit, so no"
            + " more messages are consumed until there is room: see `postrider inbox list`";
    /** While a backlog drains, the limit can be met again after every message. */
    private static final long FULL_LOG_NANOS = TimeUnit.MINUTES.toNanos(1);

    private final Deferrals deferrals;
    private final Health health;
    private final Supplier<Metrics> metrics;
    private long lastFull = System.nanoTime() - FULL_LOG_NANOS;

    Saver(Deferrals deferrals, Health health, Supplier<Metrics> metrics) {
        this.deferrals = deferrals;
        this.health = health;
        this.metrics = metrics;
    }

    /** Returns true if the job is now settled, and otherwise sets the time of the next try. Throws in an outage. */
    boolean save(Job job) throws Exception {
        var failure = job.unsaved;
        String result;
        try {
            result = job.taken == null ? deferrals.store(job.message, failure) : deferrals.settle(job.taken, failure);
        } catch (Exception error) {
            if (!Query.sqlState(error).equals("55P03") && !Query.isConflict(error)) {
                throw error;
            }
            // Only this aggregate is locked, for example by an operator's open transaction.
            Outage.log("cannot store " + job, error);
            job.retryAfter(1, 100);
            return false;
        }
        job.outages = 0;
        job.noted = false;
        job.full = result.equals("full");
        if (job.full) {
            logFull(job);
            health.set(job, "full", FULL);
            job.due = System.nanoTime() + TimeUnit.SECONDS.toNanos(1);
            return false;
        }
        health.clear(job);
        job.unsaved = null;
        switch (result) {
            case "handled" -> job.outcome = Objects.requireNonNullElse(job.outcome, Verdict.DUPLICATE);
            case "duplicate", "stale" -> job.outcome = Verdict.parse(result);
            case "retrying" -> job.stored = failure.isRetried() ? "retry" : "deferred";
            case "stopped" -> {
                job.stored = "stopped";
                LOG.log(Level.ERROR, job + " has stopped and waits for an operator, see `postrider inbox list`"
                        + (failure.error() == null ? "" : ": " + failure.error()));
            }
            default -> job.stored = "deferred";
        }
        if (job.stored != null && job.taken == null) {
            metrics.get().count(Metrics.Counter.DEFERRED);
        }
        return true;
    }

    private synchronized void logFull(Job job) {
        if (System.nanoTime() - lastFull >= FULL_LOG_NANOS) {
            LOG.log(Level.ERROR, "cannot store " + job + ": " + FULL);
        }
        lastFull = System.nanoTime();
    }
}
