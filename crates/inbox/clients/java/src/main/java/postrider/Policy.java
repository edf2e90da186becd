package postrider;

import static postrider.Outage.doublingMillis;

import java.time.Duration;
import java.util.EnumSet;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicLong;
import postrider.Result.Kind;

/**
 * Decides what happens to a message after each result. It performs no I/O and reads no clock. This class has the rules
 * that apply with and without {@code retryFor}.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/decisions.json.
 */
abstract class Policy {
    /** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
    private static final int CONFLICTS_BEFORE_ALONE = 5;
    /** Further conflicts count as failures, so that a handler that always causes one is given up in the end. */
    private static final int FREE_CONFLICTS = 50;
    /** An outage excuses this many lost connections of a message. Beyond that, its handler may be the cause. */
    private static final int FREE_LOSSES = 2;

    /** How many steps of any message have met an outage. */
    private final AtomicLong outages = new AtomicLong();

    /** What the policy remembers about a message. Failures are counted in the database instead. */
    static final class History {
        /** The message comes from the deferred messages, and not from the broker. */
        final boolean isRetry;
        /** No other handler may run beside it. */
        boolean alone;
        /** The policy's count of outages when an attempt last lost its connection, or -1. */
        long lostAt = -1;
        /**
         * The attempts that have lost their connection. A retry starts with its own number, because the reasons of the
         * earlier failures are unknown.
         */
        long losses;
        int conflicts;
        int outages;
        int holds;
        Long earlySince;

        History(boolean isRetry) {
            this.isRetry = isRetry;
        }
    }

    /** Returns the step that follows the result of the last one, and updates the history. */
    final Step next(Step last, History history, Result result, long nowNanos) {
        if (EnumSet.of(Kind.COUNTED, Kind.EARLY, Kind.CONFLICT, Kind.FULL).contains(result.kind())) {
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
                    yield Step.store(result, "failed");
                }
                history.conflicts++;
                history.alone |= history.conflicts >= CONFLICTS_BEFORE_ALONE;
                yield Step.waitFor(doublingMillis(history.conflicts, 5000) / 10);
            }
            case LOST -> {
                long count = outages.get();
                history.losses++;
                if (history.lostAt == count || history.losses > FREE_LOSSES) {
                    yield Step.store(result, "failed");
                }
                // This is probably an outage. The handler is blamed if it recurs while the database works.
                history.lostAt = count;
                yield Step.waitFor(100);
            }
            case FAILED -> Step.store(result, "failed");
            case POISON -> Step.store(result, "poison");
            case LOCKED, CROWDED -> last.repeat(1000, "full".equals(last.problem()) ? "full" : null);
            case OUTAGE -> {
                outages.incrementAndGet();
                boolean mayBeCause = last.cause().kind() == Kind.LOST && history.losses > FREE_LOSSES;
                var step = outageExcuses(last) && !mayBeCause ? Step.waitFor(0) : last;
                yield step.repeat(doublingMillis(++history.outages, 5000), "database");
            }
            default -> setAside(last, history, result, nowNanos);
        };
    }

    /** Whether the failure is forgotten if an outage keeps this step from storing it. */
    abstract boolean outageExcuses(Step step);

    /** Decides about a message that cannot be handled now. */
    abstract Step setAside(Step last, History history, Result result, long nowNanos);

    /** Without {@code retryFor}, a message is retried in memory, and then moved to the parking queue. */
    static final class Parking extends Policy {
        private final Options options;

        Parking(Options options) {
            this.options = options;
        }

        @Override
        boolean outageExcuses(Step step) {
            return "failed".equals(step.reason());
        }

        @Override
        Step setAside(Step last, History history, Result result, long nowNanos) {
            return switch (result.kind()) {
                case COUNTED, HANDLED -> {
                    var cause = last.cause().withCountOf(result);
                    if (cause.kind() == Kind.POISON) {
                        yield Step.park(cause, reasonOf(cause, "poison"));
                    } else if (result.kind() == Kind.HANDLED) {
                        yield Step.acknowledge().reporting("duplicate");
                    } else if (result.attempts() >= options.attempts) {
                        yield Step.park(cause, reasonOf(cause, "exhausted"));
                    }
                    yield Step.waitFor(doublingMillis(result.attempts(), 30_000)).reporting("retry", cause);
                }
                case EARLY -> {
                    history.earlySince = Objects.requireNonNullElse(history.earlySince, nowNanos);
                    var waited = Duration.ofNanos(nowNanos - history.earlySince);
                    yield waited.compareTo(options.earlyWait) < 0 ? Step.waitFor(100) : Step.park(result, "early");
                }
                case CONTENDED -> Step.waitFor(5000);
                case MISMATCH -> Step.park(result, "mismatch");
                case INVALID -> Step.park(result, "poison");
                case CRASHED -> Step.park(result, "exhausted");
                case UNPARKABLE -> last.repeat(doublingMillis(++history.outages, 5000), "parking");
                case PARKED, REJECTED -> Step.acknowledge().reporting(last.reason(), last.cause());
                default -> throw new IllegalStateException("the result " + result.kind() + " needs retryFor");
            };
        }

        /** A rejection that a handler has thrown, as its own call of {@link Inbox#claim} does, keeps its reason. */
        private static String reasonOf(Result cause, String usual) {
            return cause.error() instanceof RejectedException own ? own.reason().toString() : usual;
        }
    }

    /** With {@code retryFor}, a message is stored, and inbox_deferred.sql decides when it is retried or stops. */
    static final class Deferring extends Policy {
        @Override
        boolean outageExcuses(Step step) {
            return step.cause().kind() == Kind.LOST;
        }

        @Override
        Step setAside(Step last, History history, Result result, long nowNanos) {
            return switch (result.kind()) {
                case BEHIND -> Step.store();
                case EARLY, MISMATCH, CRASHED -> Step.store(result, result.kind().toString());
                case CONTENDED -> Step.store(result, "early");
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
                default -> throw new IllegalStateException("the result " + result.kind() + " excludes retryFor");
            };
        }
    }
}
