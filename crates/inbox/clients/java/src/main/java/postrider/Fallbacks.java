package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;

/** Keeps a consumer working on the inbox of an earlier release. It is thread-safe. */
final class Fallbacks {
    private static final Logger LOG = System.getLogger("postrider");

    private final Set<String> warned = ConcurrentHashMap.newKeySet();
    private volatile boolean readCommitted;

    /** Whether the inbox is too old for other isolation levels. */
    boolean readCommitted() {
        return readCommitted;
    }

    /** Returns whether a claim that has failed can succeed with another setup, and selects that. */
    boolean adapt(Exception error, boolean wasReadCommitted) {
        if (wasReadCommitted || !Query.sqlState(error).equals("PR001")) {
            return false;
        }
        readCommitted = true;
        warnOnce("handlers run in READ COMMITTED instead of the configured isolation level, because the inbox"
                + " is too old: run `postrider init --inbox` and restart the consumer");
        return true;
    }

    /** Returns the row of a call, or null if the inbox does not have the function. */
    String[] optional(String function, Callable<String[]> call) throws Exception {
        try {
            return call.call();
        } catch (Exception error) {
            if (!Query.sqlState(error).equals("42883")) {
                throw error;
            }
            warnOnce("postrider." + function + " is missing: run `postrider init --inbox`");
            return null;
        }
    }

    void warnOnce(String text) {
        if (warned.add(text)) {
            LOG.log(Level.WARNING, text);
        }
    }
}
