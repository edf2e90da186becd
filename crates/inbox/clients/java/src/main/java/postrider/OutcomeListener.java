package postrider;

import java.time.Duration;

/** Receives the result of each attempt, for metrics. Several workers can call it at once. */
@FunctionalInterface
public interface OutcomeListener {
    /**
     * The outcome is "process", "duplicate", "stale", "retry", "deferred" or "stopped". If {@link Processor#process}
     * rejects the message, it is the {@link RejectedException.Reason} in lower case.
     */
    void onOutcome(Message message, String outcome, Duration duration);
}
