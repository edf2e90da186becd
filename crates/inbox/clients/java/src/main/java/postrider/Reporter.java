package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import postrider.Metrics.Counter;

/** Tells the application what happens: through the log, the listener, the metrics and the status. It is thread-safe. */
final class Reporter {
    private static final Logger LOG = System.getLogger("postrider");

    private static final String FULL = "the deferred messages have reached their limit in postrider.inbox_limit, so no"
            + " more messages are consumed until there is room: see `postrider inbox list`";
    /** While a backlog drains, the limit can be met again after every message. */
    private static final long FULL_LOG_NANOS = TimeUnit.MINUTES.toNanos(1);

    private static final Map<String, Counter> OUTCOME_COUNTERS = Map.of("process", Counter.HANDLED,
            "duplicate", Counter.DUPLICATES, "stale", Counter.STALE, "retry", Counter.RETRIES,
            "stopped", Counter.STOPPED);

    final Health health = new Health();

    private final String consumer;
    private final String queue;
    private final Options options;
    private final AtomicLong lastFull = new AtomicLong(System.nanoTime() - FULL_LOG_NANOS);
    private volatile Metrics metrics;

    Reporter(String consumer, String queue, Options options) {
        this.consumer = consumer;
        this.queue = queue;
        this.options = options;
    }

    /** Creates the metrics on first use, because the application may register its SDK after it has built this. */
    Metrics metrics() {
        if (metrics == null) {
            synchronized (this) {
                metrics = metrics != null ? metrics : Metrics.of(consumer, queue);
            }
        }
        return metrics;
    }

    /** Uses these metrics from now on, including the gauge {@code connected}, which only a loop has. */
    void reportTo(Metrics target) {
        metrics = target;
        health.reportTo(target);
    }

    /** Calls the application's handler, with its span, its metrics and the ids that its events refer to. */
    void observe(Handler handler, Message message, Connection connection) throws Exception {
        metrics().handlerStarted();
        long started = System.nanoTime();
        var outer = Cause.enter(message);
        Workers.setInHandler(true);
        Cleanup.<Exception>runAll(List.of(
                () -> Tracing.handle(consumer, queue, handler, message, connection),
                () -> Workers.setInHandler(false),
                () -> Cause.restore(outer),
                () -> metrics().handlerEnded(System.nanoTime() - started)));
    }

    void databaseWorks() {
        health.clear(this);
    }

    /** Reports the job's last result, and the step that the policy has chosen. */
    void report(Job job) {
        updateStatus(job);
        count(counterOfResult(job));
        log(job);
        var outcome = job.step.outcome();
        if (outcome != null) {
            count(OUTCOME_COUNTERS.get(outcome));
            Callbacks.notify(job, "outcome",
                    () -> options.listener.onOutcome(job.message, outcome, Duration.ofNanos(job.nanos)));
        }
    }

    /** Any job can show that an outage has ended. The other problems last until their own job continues. */
    private void updateStatus(Job job) {
        var problem = job.step.problem();
        if (job.result.kind() == Result.Kind.CROWDED) {
            return;
        }
        if ("database".equals(problem)) {
            health.set(this, problem, job.result.text());
            return;
        }
        if (problem == null) {
            health.clear(job);
        } else {
            health.set(job, problem, problem.equals("full") ? FULL : job.result.text());
        }
        databaseWorks();
    }

    private static Counter counterOfResult(Job job) {
        return switch (job.result.kind()) {
            case EARLY -> Counter.EARLY;
            case MISMATCH -> Counter.MISMATCHES;
            case RETRYING, BLOCKED, STOPPED -> job.history.isRetry ? null : Counter.DEFERRED;
            case FAILED, POISON ->
                    Query.sqlState(job.result.error()).equals("23505") ? Counter.UNIQUE_VIOLATIONS : null;
            default -> null;
        };
    }

    private void count(Counter counter) {
        if (counter != null) {
            metrics().count(counter);
        }
    }

    /** A failure is logged together with what has become of the message. */
    private void log(Job job) {
        var result = job.result;
        var cause = job.step.cause();
        if (job.step.action() == Step.Action.WAIT && cause == result) {
            logFailure(Level.WARNING, job + ": failure " + job.history.failures, cause);
            return;
        }
        switch (result.kind()) {
            case PROCESS, DUPLICATE, CONFLICT -> LOG.log(Level.DEBUG, () -> job + ": " + result.kind());
            case STALE -> LOG.log(Level.WARNING, job + " is stale and was not handled, because its aggregate is"
                    + " already past number " + job.message.headers().get("aggregate_seq"));
            case LOST -> logFailure(Level.WARNING, job + ": lost the database connection", result);
            case OUTAGE -> LOG.log(Level.WARNING, job + ": cannot use the database, retrying: " + result.text());
            case LOCKED -> LOG.log(Level.WARNING, job + ": waiting for a lock: " + result.text());
            case CROWDED -> LOG.log(Level.WARNING, job + ": waiting for a database connection: " + result.text());
            case CONTENDED, WORN -> LOG.log(Level.WARNING, job + ": " + result.text());
            case RETRYING, BLOCKED -> {
                if (cause == Result.NONE || cause.kind() == Result.Kind.WORN) {
                    LOG.log(Level.DEBUG, () -> job + ": deferred");
                } else {
                    logFailure(Level.WARNING, job + ": " + cause.kind() + ", deferred", cause);
                }
            }
            case STOPPED -> logFailure(Level.ERROR,
                    job + " has stopped and waits for an operator, and `postrider inbox list` shows the reason", cause);
            case FULL -> {
                long now = System.nanoTime();
                if (now - lastFull.getAndSet(now) >= FULL_LOG_NANOS) {
                    LOG.log(Level.ERROR, "cannot store " + job + ": " + FULL);
                }
            }
            default -> { }
        }
    }

    private static void logFailure(Level level, String what, Result failure) {
        LOG.log(level, what + ": " + Objects.toString(failure.text(), "it cannot be handled"),
                Redaction.of(failure.error()));
    }
}
