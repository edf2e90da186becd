package postrider;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Deque;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.function.IntSupplier;
import javax.sql.DataSource;
import org.postgresql.PGConnection;

/**
 * Takes connections from a data source as they are needed. It keeps the driver's own connections, and gives those of a
 * connection pool back after each transaction, so that more workers than connections can queue for them.
 */
final class Pool implements Transactions {
    private final Deque<Connection> idle = new ConcurrentLinkedDeque<>();
    private final DataSource dataSource;
    private final IntSupplier statementTimeoutMillis;

    Pool(DataSource dataSource, IntSupplier statementTimeoutMillis) {
        this.dataSource = dataSource;
        this.statementTimeoutMillis = statementTimeoutMillis;
    }

    @Override
    public void run(Work work) throws Exception {
        var connection = idle.poll();
        boolean isNew = connection == null;
        boolean isReusable = false;
        try {
            if (isNew) {
                connection = dataSource.getConnection();
                // Detects a server that no longer answers at all.
                int limit = statementTimeoutMillis.getAsInt();
                connection.setNetworkTimeout(Runnable::run, limit == 0 ? 0 : limit + 30_000);
            }
            connection.setAutoCommit(false);
            work.run(connection);
            connection.commit();
            isReusable = true;
        } catch (RuntimeException error) {
            isReusable = rollBack(connection);
            throw error;
        } catch (SQLException error) {
            // A connection is not kept after any other SQLException, because there may have been a failover.
            isReusable = Query.isConflict(error) && rollBack(connection);
            throw error;
        } finally {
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

    private static boolean rollBack(Connection connection) {
        try {
            if (connection != null) {
                connection.rollback();
            }
            return connection != null;
        } catch (SQLException error) {
            return false;
        }
    }

    private static void disconnect(Connection connection) {
        try (connection) {
            rollBack(connection);
        } catch (SQLException error) {
            System.getLogger("postrider").log(Level.DEBUG, "the connection was already broken", error);
        }
    }
}
