package postrider;

import java.time.Duration;

/** Receives the result of each attempt, for metrics. Several workers can call it at once. */
@FunctionalInterface
public interface OutcomeListener {
    /** The outcome is "process", "duplicate", "stale", "retry", "deferred" or "stopped". */
    void onOutcome(Message message, String outcome, Duration duration);
}
