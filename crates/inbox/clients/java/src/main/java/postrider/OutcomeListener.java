package postrider;

import java.time.Duration;

/** Receives the result of each attempt, for metrics. Several workers can call it at once. */
@FunctionalInterface
public interface OutcomeListener {
    /** The outcome is a {@link Verdict} or a {@link RejectedException.Reason} in lower case, or "retry". */
    void onOutcome(Message message, String outcome, Duration duration);
}
