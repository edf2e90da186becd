package postrider;

import java.lang.System.Logger.Level;
import java.lang.reflect.Field;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.postgresql.copy.CopyOperation;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.v3.QueryExecutorImpl;

/** Finds a COPY that nobody continues. The driver would make the next statement wait for it for ever. */
final class Copies {
    /** How often a COPY must be found open. Meanwhile another thread can finish it. */
    private static final int LOOKS = 20;
    private static final long PAUSE_NANOS = TimeUnit.MILLISECONDS.toNanos(10);

    /** The driver has no public method that shows a connection's COPY. Null if the field cannot be read. */
    private static final Field OPERATION = findField();

    private Copies() {}

    /** Closes the connection if it has such a COPY, and returns whether it did. It sends no statement. */
    static boolean closeIfLeftOpen(Connection database) {
        var driver = WatchedConnection.driverOf(database);
        var copy = operation(driver);
        for (int look = 0; look < LOOKS; look++) {
            // This waits while another thread is reading or writing.
            if (copy == null || !copy.isActive()) {
                return false;
            }
            LockSupport.parkNanos(PAUSE_NANOS);
        }
        try {
            WatchedConnection.behind(database).closeSocket();
        } catch (SQLException unknownHandle) {
            new WatchedConnection(database, driver).closeSocket();
        }
        try {
            copy.cancelCopy(); // Even if this fails, it wakes a thread that is waiting behind the COPY.
        } catch (SQLException closed) {
            System.getLogger("postrider").log(Level.DEBUG, "the COPY has ended with its connection", closed);
        }
        return true;
    }

    private static CopyOperation operation(BaseConnection driver) {
        if (OPERATION == null || driver == null) {
            return null;
        }
        try {
            return OPERATION.get(driver.getQueryExecutor()) instanceof CopyOperation copy ? copy : null;
        } catch (IllegalAccessException | RuntimeException hidden) {
            return null;
        }
    }

    private static Field findField() {
        try {
            var field = QueryExecutorImpl.class.getDeclaredField("lockedFor");
            field.setAccessible(true);
            return field;
        } catch (NoSuchFieldException | RuntimeException error) {
            System.getLogger("postrider").log(Level.WARNING, "this JDBC driver does not show whether a COPY is open,"
                    + " so handlers must end or cancel each COPY even if they fail: " + error);
            return null;
        }
    }
}
