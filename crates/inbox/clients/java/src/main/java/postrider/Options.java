package postrider;

import java.time.Duration;

/** What the setters of a {@link Processor} have configured. */
final class Options {
    int attempts = 8;
    Duration earlyWait = Duration.ofSeconds(5);
    int statementTimeoutMillis = 30_000;
    OutcomeListener listener = (message, outcome, duration) -> {};
    /** Null unless messages are deferred. */
    Duration retryFor;

    boolean defers() {
        return retryFor != null;
    }
}
