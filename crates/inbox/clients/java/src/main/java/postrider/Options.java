package postrider;

import java.time.Duration;

/** What the setters of a {@link Processor} have configured. */
final class Options {
    private static final int STATEMENT_TIMEOUT_MILLIS = 30_000;
    /** How much longer than the statement timeout an answer may take. */
    private static final Duration MARGIN = Duration.ofSeconds(5);

    int attempts = 8;
    int statementTimeoutMillis = STATEMENT_TIMEOUT_MILLIS;
    OutcomeListener listener = (message, outcome, duration) -> {};
    Duration retryFor = Duration.ofDays(3);
    /** The application has set {@code retryFor} or called {@code runDue}, so it retries what the processor stores. */
    volatile boolean runsRetries;
    /** Whether the handler may run beside itself, so that a retry need not wait for other calls. */
    boolean isConcurrent;

    /** For how long a wait for the database may show no sign of life. */
    Duration deadline() {
        return MARGIN.plusMillis(statementTimeoutMillis > 0 ? statementTimeoutMillis : STATEMENT_TIMEOUT_MILLIS);
    }
}
