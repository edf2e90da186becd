package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.concurrent.ThreadLocalRandom;

/** Logs and paces the retries of an operation that is never given up. */
final class Outage {
    private static final Logger LOG = System.getLogger("postrider");

    private final String what;
    private int failures;

    Outage(String what) {
        this.what = what;
    }

    /** Logs the error and returns the milliseconds until the next try. */
    long delayAfter(Exception error) {
        return delayAfter(describe(error));
    }

    synchronized long delayAfter(String problem) {
        LOG.log(Level.WARNING, what + ", retrying: " + problem);
        return backoffMillis(++failures, 5000);
    }

    synchronized void reset() {
        failures = 0;
    }

    /** The server's message, with the fix if the inbox is missing or too old. */
    static String describe(Exception error) {
        // The AMQP client wraps the broker's reason in an exception without a message.
        var reason = error.getMessage() == null && error.getCause() != null ? error.getCause() : error;
        boolean isMissing = Query.sqlState(error).matches("42883|3F000");
        return (isMissing ? "the inbox is missing or too old, run `postrider init --inbox`: " : "") + reason;
    }

    static long backoffMillis(int failures, long longestMillis) {
        return jittered(doublingMillis(failures, longestMillis));
    }

    /** A pause that is 100 ms after the first failure. */
    static long doublingMillis(int failures, long longestMillis) {
        return (long) Math.min(longestMillis, 100 * Math.pow(2, failures - 1));
    }

    static long jittered(long millis) {
        return (long) (millis * ThreadLocalRandom.current().nextDouble(0.8, 1.2));
    }
}
