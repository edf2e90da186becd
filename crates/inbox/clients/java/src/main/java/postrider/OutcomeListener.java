package postrider;

import java.time.Duration;

/** Receives the result of each attempt, for metrics. Several workers can call it at once. */
@FunctionalInterface
public interface OutcomeListener {
    /**
     * The outcome is "process", "duplicate", "stale" or "retry", or a {@link RejectedException.Reason} in lower case.
     * With {@link Processor#retryFor}, "deferred" and "stopped" replace those reasons.
     */
    void onOutcome(Message message, String outcome, Duration duration);
}
