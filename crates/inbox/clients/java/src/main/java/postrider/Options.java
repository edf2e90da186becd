package postrider;

import java.time.Duration;

/** What the setters of a {@link Processor} have configured. */
final class Options {
    static final int STATEMENT_TIMEOUT_MILLIS = 30_000;

    int attempts = 8;
    Duration earlyWait = Duration.ofSeconds(5);
    int statementTimeoutMillis = STATEMENT_TIMEOUT_MILLIS;
    OutcomeListener listener = (message, outcome, duration) -> {};
    /** Null unless messages are deferred. */
    Duration retryFor;

    boolean defers() {
        return retryFor != null;
    }
}
