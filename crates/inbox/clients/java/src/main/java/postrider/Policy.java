package postrider;

import static postrider.Outage.doublingMillis;

import java.util.EnumSet;
import java.util.concurrent.atomic.AtomicLong;
import postrider.Result.Kind;

/**
 * Decides what happens to a message after each result. It performs no I/O and reads no clock.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
 */
final class Policy {
    /** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
    private static final int CONFLICTS_BEFORE_ALONE = 5;
    /** Further conflicts count as failures, so that a handler that always causes one is given up in the end. */
    private static final int FREE_CONFLICTS = 50;
    /** An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause. */
    private static final int FREE_LOSSES = 2;
    private static final long LONGEST_PAUSE_MILLIS = 30_000;

    private final Options options;
    /** How many steps of any message have met an outage. */
    private final AtomicLong outages = new AtomicLong();

    /** What the policy remembers about a message. */
    static final class History {
        /** The message comes from the deferred messages, and not from the broker. */
        final boolean isRetry;
        /**
         * It is a delivery without an aggregate, and there is one worker. Storing it would let the next one overtake
         * it, so its first attempts are made from memory.
         */
        boolean inPlace;
        /** No other handler may run beside it. */
        boolean alone;
        /** The policy's count of outages when an attempt last lost its connection, or -1. */
        long lostAt = -1;
        /**
         * The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
         * earlier failures are unknown.
         */
        long losses;
        /** The failures in this process. The database counts those of a stored message. */
        int failures;
        int conflicts;
        int outages;
        int holds;

        History(boolean isRetry) {
            this.isRetry = isRetry;
        }
    }

    Policy(Options options) {
        this.options = options;
    }

    /** Returns the step that follows the result of the last one, and updates the history. */
    Step next(Step last, History history, Result result) {
        if (EnumSet.of(Kind.FAILED, Kind.EARLY, Kind.CONFLICT, Kind.FULL, Kind.HOLD).contains(result.kind())) {
            history.outages = 0; // The database works, so the next outage starts with a short pause.
        }
        return switch (result.kind()) {
            // The end of every retry is stored, because it would otherwise count as a crash.
            case PROCESS, DUPLICATE, STALE ->
                    (history.isRetry ? Step.store() : Step.acknowledge()).reporting(result.kind().toString());
            case SUSPECT -> {
                history.alone = true;
                yield Step.waitFor(0);
            }
            case CONFLICT -> {
                if (history.conflicts >= FREE_CONFLICTS) {
                    yield afterFailure(history, result);
                }
                history.conflicts++;
                history.alone |= history.conflicts >= CONFLICTS_BEFORE_ALONE;
                yield Step.waitFor(doublingMillis(history.conflicts, 5000) / 10);
            }
            case LOST -> {
                long count = outages.get();
                history.losses++;
                if (history.lostAt == count || history.losses > FREE_LOSSES) {
                    yield afterFailure(history, result);
                }
                // This is probably an outage. The handler is blamed if it recurs while the database works.
                history.lostAt = count;
                yield Step.waitFor(100);
            }
            case TIMED_OUT -> {
                history.losses++;
                yield afterFailure(history, result);
            }
            case FAILED -> afterFailure(history, result);
            case POISON -> {
                history.failures++;
                yield Step.store(result, "poison");
            }
            case LOCKED, CROWDED -> last.repeat(1000, "full".equals(last.problem()) ? "full" : null);
            case OUTAGE -> {
                outages.incrementAndGet();
                // A lost connection or a timeout that cannot be stored was part of this outage.
                boolean isExcused = last.action() == Step.Action.STORE
                        && EnumSet.of(Kind.LOST, Kind.TIMED_OUT).contains(last.cause().kind())
                        && history.losses <= FREE_LOSSES;
                var step = isExcused ? Step.waitFor(0) : last;
                yield step.repeat(doublingMillis(++history.outages, 5000), "database");
            }
            case BEHIND -> Step.store();
            case EARLY, MISMATCH, CRASHED -> Step.store(result, result.kind().toString());
            case WORN -> Step.store(result, "redelivered");
            // It may be waiting for a slow retry, and nothing would wait behind it once it is stored.
            case CONTENDED -> history.inPlace && ++history.holds < options.attempts
                    ? Step.waitFor(0)
                    : Step.store(result, "early");
            case INVALID -> Step.store(result, "poison");
            case INTERRUPTED -> Step.store(last.cause(), last.reason());
            case HOLD -> Step.waitFor(doublingMillis(++history.holds, 1000));
            case FULL -> last.repeat(1000, "full");
            case HANDLED, RETRYING, BLOCKED -> {
                if (history.isRetry && last.reason() == null) {
                    yield Step.acknowledge(); // The retry has had its outcome, or was interrupted.
                } else if (result.kind() == Kind.HANDLED) {
                    yield Step.acknowledge().reporting("duplicate");
                }
                boolean isRetried = result.kind() == Kind.RETRYING
                        && ("failed".equals(last.reason()) || "early".equals(last.reason()));
                yield Step.acknowledge().reporting(isRetried ? "retry" : "deferred", last.cause());
            }
            case STOPPED -> Step.acknowledge().reporting("stopped", last.cause());
        };
    }

    private Step afterFailure(History history, Result result) {
        boolean staysInPlace = ++history.failures < options.attempts && history.inPlace;
        return staysInPlace ? retryInPlace(history, result) : Step.store(result, "failed");
    }

    private static Step retryInPlace(History history, Result cause) {
        return Step.waitFor(doublingMillis(history.failures, LONGEST_PAUSE_MILLIS)).reporting("retry", cause);
    }
}
