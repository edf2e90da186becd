package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import org.postgresql.core.BaseConnection;

/**
 * The parts of a worker's connection that other threads may use.
 *
 * <p>An application's wrapper can borrow its connection on first use, or choose one by the calling thread. A call from
 * the watchdog would then borrow a second connection. The worker therefore looks behind the wrapper in advance.
 *
 * @param handle is closed once the connection has gone back to its pool
 * @param driver is null if a wrapper hides it
 */
record WatchedConnection(Connection handle, BaseConnection driver) {
    /** Call this on the worker's thread. It sends no statement, but can wait for the pool. */
    static WatchedConnection behind(Connection database) throws SQLException {
        var handle = handleOf(database);
        try {
            return new WatchedConnection(handle, handle.unwrap(BaseConnection.class));
        } catch (SQLException | RuntimeException hidden) {
            return new WatchedConnection(handle, null);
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

    /** Null if it is unknown. A pooler invents the number. */
    Integer backendPid() {
        return driver == null ? null : driver.getBackendPID();
    }

    /** Closes the socket, unless the pool may have lent the connection to someone else. */
    void abort() {
        // This ends a statement that isClosed would wait for. JDBC lets a closed handle ignore the call.
        // It has its own thread, because other wrappers make abort wait instead.
        Background.THREADS.execute(() -> Watch.closeSocket(handle));
        if (driver != null && !isClosed()) {
            Watch.closeSocket(driver);
        }
    }

    private static Connection handleOf(Connection database) throws SQLException {
        try {
            var inner = database.getMetaData().getConnection();
            // Some pools reveal the driver's connection here, which stays open when it is given back.
            return inner == null || inner instanceof BaseConnection ? database : inner;
        } catch (SQLFeatureNotSupportedException | RuntimeException noMetadata) {
            return database;
        }
    }
}
