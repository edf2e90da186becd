package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.postgresql.core.BaseConnection;

/**
 * The parts of a worker's connection that other threads may use.
 *
 * <p>An application's wrapper can borrow its connection on first use, or choose one by the calling thread. A call from
 * another thread would then borrow a second connection. The worker therefore looks behind the wrapper in advance.
 *
 * @param handle is closed once the connection has gone back to its pool
 * @param driver is null if a wrapper hides it
 */
record WatchedConnection(Connection handle, BaseConnection driver) {
    /** Call this on the worker's thread. It sends no statement, but can wait for the pool. */
    static WatchedConnection behind(Connection database) throws SQLException {
        var handle = handleOf(database);
        return new WatchedConnection(handle, driverOf(handle));
    }

    /** Returns null if a wrapper hides the driver's connection. */
    static BaseConnection driverOf(Connection database) {
        try {
            return database.unwrap(BaseConnection.class);
        } catch (SQLException | RuntimeException hidden) {
            return null;
        }
    }

    /** Some wrappers make this wait for the running statement, so call it only on a thread that may wait. */
    boolean isClosed() {
        try {
            return handle.isClosed();
        } catch (SQLException | RuntimeException error) {
            return true;
        }
    }

    /** Closes the socket, unless the pool may have lent the connection to someone else. */
    void abort() {
        // A wrapper that does not answer is waiting for the running statement, so its connection has not gone back.
        var isClosed = CompletableFuture.supplyAsync(this::isClosed, Background.THREADS)
                .completeOnTimeout(false, 1, TimeUnit.SECONDS);
        if (!isClosed.join()) {
            closeSocket();
        }
    }

    /** Gives the pool its place back after {@link #abort}, for a worker that may never return. */
    void giveBack() {
        try {
            handle.close();
        } catch (SQLException | RuntimeException error) {
            System.getLogger("postrider").log(Level.DEBUG, "the pool has noticed that the connection is closed", error);
        }
    }

    /**
     * Aborts the driver's connection rather than the handle. Agroal ignores the {@code close} of a handle that has been
     * aborted, and so would lose that place in the pool.
     */
    void closeSocket() {
        tellAgroalToDiscard();
        try {
            (driver == null ? handle : driver).abort(Runnable::run);
        } catch (SQLException | RuntimeException error) {
            System.getLogger("postrider").log(Level.DEBUG, "cannot abort the connection", error);
        }
    }

    /** Without an exception sorter, Agroal would keep lending the closed connection. JDBC has no call for this. */
    private void tellAgroalToDiscard() {
        if (!handle.getClass().getName().equals("io.agroal.pool.wrapper.ConnectionWrapper")) {
            return;
        }
        try {
            var handler = handle.getClass().getMethod("getHandler").invoke(handle);
            handler.getClass().getMethod("setFlushOnly").invoke(handler);
        } catch (ReflectiveOperationException | RuntimeException error) {
            System.getLogger("postrider").log(Level.DEBUG, "cannot tell Agroal to discard the connection", error);
        }
    }

    private static Connection handleOf(Connection database) throws SQLException {
        try {
            var inner = database.getMetaData().getConnection();
            // Some pools reveal the driver's connection here, which stays open when it is given back.
            if (inner instanceof BaseConnection && inner != database) {
                try (var statement = database.createStatement()) {
                    inner = statement.getConnection();
                }
            }
            return inner == null || inner instanceof BaseConnection ? database : inner;
        } catch (SQLFeatureNotSupportedException | RuntimeException noMetadata) {
            return database;
        }
    }
}
