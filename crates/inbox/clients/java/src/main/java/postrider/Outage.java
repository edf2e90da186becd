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

    void waitAfter(Exception error) throws InterruptedException {
        // The AMQP client wraps the broker's reason in an exception without a message.
        var reason = error.getMessage() == null && error.getCause() != null ? error.getCause() : error;
        LOG.log(Level.WARNING, what + ", retrying: " + reason);
        backoff(++failures, 5000);
    }

    void reset() {
        failures = 0;
    }

    static void backoff(int failures, long longestMillis) throws InterruptedException {
        var delay = Math.min(longestMillis, 100 * Math.pow(2, failures - 1));
        Thread.sleep((long) (delay * ThreadLocalRandom.current().nextDouble(0.8, 1.2)));
    }
}
