package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.Deque;
import java.util.IdentityHashMap;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedDeque;
import javax.sql.DataSource;
import org.postgresql.PGConnection;

/**
 * Takes connections from a data source as they are needed. It keeps the driver's own connections, and gives those of a
 * connection pool back after each transaction, so that more workers than connections can queue for them.
 */
final class Pool implements Transactions {
    private final Deque<Connection> idle = new ConcurrentLinkedDeque<>();
    private final DataSource dataSource;
    private final Set<Connection> inUse =
            Collections.synchronizedSet(Collections.newSetFromMap(new IdentityHashMap<>()));

    Pool(DataSource dataSource) {
        this.dataSource = dataSource;
    }

    @Override
    public void run(Work work) throws Exception {
        var kept = idle.poll();
        var connection = kept != null ? kept : dataSource.getConnection();
        if (!inUse.add(connection)) {
            throw new SQLException("the data source has returned a connection that another transaction is using:"
                    + " pass a pool, or a data source that opens a connection for each call");
        }
        boolean autoCommit = false;
        boolean isReusable = false;
        try {
            autoCommit = connection.getAutoCommit();
            connection.setAutoCommit(false);
            work.run(connection);
            connection.commit();
            isReusable = true;
        } catch (RuntimeException error) {
            isReusable = true;
            throw error;
        } catch (SQLException error) {
            // A connection is not kept after any other SQLException, because there may have been a failover.
            isReusable = Query.isConflict(error);
            throw error;
        } finally {
            isReusable &= reset(connection, autoCommit);
            inUse.remove(connection);
            if (isReusable && connection instanceof PGConnection) {
                idle.push(connection);
            } else {
                disconnect(connection);
                close(); // The idle connections have probably been lost too, and each would cost a try.
            }
        }
    }

    /** Closes the idle connections that have been unused for longest, until at most {@code count} are left. */
    void shrinkTo(int count) {
        for (int extra = idle.size() - count; extra > 0; extra--) {
            disconnect(idle.pollLast());
        }
    }

    void close() {
        for (var connection = idle.poll(); connection != null; connection = idle.poll()) {
            disconnect(connection);
        }
    }

    /** Closes the idle connections, and has the application's pool renew its own. */
    void discardIdle() {
        close();
        Hikari.evictConnections(dataSource);
    }

    /** Rolls back what is still open, and restores auto-commit, which not every pool does. */
    private static boolean reset(Connection connection, boolean autoCommit) {
        try {
            connection.rollback();
            connection.setAutoCommit(autoCommit);
            return true;
        } catch (SQLException error) {
            // The driver also refuses if a handler has turned auto-commit on.
            // Some pools would keep lending an aborted connection.
            return false;
        } catch (Throwable error) {
            // Not every pool ends an open transaction before it lends the connection again.
            Cleanup.after(error, () -> abort(connection));
            return false;
        }
    }

    private static void abort(Connection connection) {
        new WatchedConnection(connection, WatchedConnection.driverOf(connection)).abort();
    }

    private static void disconnect(Connection connection) {
        try {
            if (connection != null) {
                connection.close();
            }
        } catch (Throwable error) {
            System.getLogger("postrider").log(Level.DEBUG, "the connection was already broken", error);
        }
    }
}
