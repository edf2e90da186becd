package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadLocalRandom;
import org.postgresql.core.BaseConnection;

/** What the {@link Watchdog} knows about one transaction. Times are those of {@link System#nanoTime}. */
final class Watch {
    /** Identifies the transaction's session, which holds an advisory lock with this number. */
    final int number = ThreadLocalRandom.current().nextInt(1, Integer.MAX_VALUE);
    final long started = System.nanoTime();

    /** Null while the transaction waits for a connection. */
    volatile Connection connection;
    volatile long connected;
    /** From the claim on, the application's code runs in the transaction, and may take any time. */
    volatile boolean hasClaimed;
    /** When a heartbeat last found that the server was working for the transaction. */
    volatile long seenBusy = started;
    /** When a heartbeat last found that it was not. */
    volatile long seenIdle = started;
    /** Why the watchdog has ended the transaction, or null. */
    volatile String expiry;

    private volatile boolean isProbing;
    private long probeStarted;

    /**
     * Returns for how long the connection is known to have been waiting for one answer. Only the watchdog calls this.
     *
     * <p>An ORM's statements do not pass through the library. However, the driver holds a lock during each request,
     * so a thread that asks for the session's warnings is blocked for just that long. It sends nothing.
     * {@link Connection#getWarnings} would take a second lock, and keep the handler from cancelling its statement.
     */
    long waitingNanos(long now, Executor threads) {
        if (!isProbing) {
            isProbing = true;
            probeStarted = now;
            threads.execute(() -> {
                try {
                    connection.unwrap(BaseConnection.class).getQueryExecutor().getWarnings();
                } catch (SQLException | RuntimeException closed) {
                    // A connection that has gone back to its pool is not waiting.
                } finally {
                    isProbing = false;
                }
            });
        }
        return now - probeStarted;
    }

    /** Closes the socket. This ends any wait, and a pool then discards the connection. */
    void abort() {
        try {
            connection.abort(Runnable::run);
        } catch (SQLException | RuntimeException error) {
            System.getLogger("postrider").log(Level.DEBUG, "cannot abort the connection", error);
        }
    }
}
