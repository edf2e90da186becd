package postrider;

import java.math.BigDecimal;
import java.time.Duration;
import java.util.concurrent.TimeoutException;

/** What the setters of a {@link Processor} have configured. */
final class Options {
    /** How much longer than the statement timeout an answer may take. */
    private static final Duration MARGIN = Duration.ofSeconds(5);

    int attempts = 8;
    Duration handlerTimeout = Duration.ofSeconds(60);
    int statementTimeoutMillis = 30_000;
    OutcomeListener listener = (message, outcome, duration) -> {};
    Duration retryFor = Duration.ofDays(3);
    /** Whether the handler may run beside itself, so that a retry need not wait for other calls. */
    boolean isConcurrent;

    Duration statementTimeout() {
        return statementTimeoutMillis > 0 ? Duration.ofMillis(statementTimeoutMillis) : handlerTimeout;
    }

    /** For how long the library waits for an answer of the database. */
    Duration deadline() {
        return statementTimeout().plus(MARGIN);
    }

    /** The error of a call that has exceeded its time limit. */
    TimeoutException timeout() {
        var seconds = BigDecimal.valueOf(handlerTimeout.toMillis(), 3).stripTrailingZeros().toPlainString();
        return new TimeoutException(
                "the handler has not returned within " + seconds + " s: raise handlerTimeout if it needs longer");
    }
}
