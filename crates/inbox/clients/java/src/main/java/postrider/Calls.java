package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.atomic.AtomicReference;
import org.postgresql.PGConnection;
import postrider.Judge.Phase;

/** Runs the transactions of a processor, each under the watchdog's deadlines. It is thread-safe. */
final class Calls {
    /** What a standby answers to the library's statements. */
    private static final String STANDBY = "25006|0A000|55000";
    private static final int VALIDATION_SECONDS = 3;

    /** The database has stopped answering. This is an outage, even if a handler was running. */
    static final class Silence extends SQLException {
        private static final long serialVersionUID = 1;

        Silence(String text) {
            super(text, "08006");
        }
    }

    /** A transaction has found no free connection, while the database is answering the others. */
    static final class Crowded extends SQLException {
        private static final long serialVersionUID = 1;

        Crowded(Exception cause) {
            super(Outage.describe(cause), "08004", cause);
        }
    }

    /** The statements of a transaction, of which the first must be run by {@link #start}. */
    interface Work {
        void run(Connection database, Watch watch) throws Exception;
    }

    final Transactions transactions;
    final Fallbacks fallbacks = new Fallbacks();
    final Watchdog watchdog;

    private final Options options;

    Calls(Transactions transactions, Options options) {
        this.transactions = transactions;
        this.options = options;
        this.watchdog = new Watchdog(this, options);
    }

    /** Runs a query in a READ COMMITTED transaction of its own. */
    String[] call(Query query) throws Exception {
        return call(query, false);
    }

    /** Like {@link #call}, for a query that recurs without any message and so should not be traced. */
    String[] poll(Query query) throws Exception {
        return Tracing.unsampled(() -> call(query));
    }

    /** Like {@link #poll}, for the watchdog's own queries. */
    String[] heartbeat(Query query) throws Exception {
        return Tracing.unsampled(() -> call(query, true));
    }

    /**
     * Overrides the role's defaults, locally so that a pooler can be used. The one parameter is the number of the
     * transaction's watch.
     */
    String setup(boolean inReadCommitted, int idleTimeoutMillis) {
        return "set transaction " + (inReadCommitted ? "isolation level read committed " : "") + "read write;"
                + " set local statement_timeout = " + options.statementTimeoutMillis + "; set local lock_timeout = 0;"
                + " set local idle_in_transaction_session_timeout = " + idleTimeoutMillis + ";"
                + " select pg_advisory_xact_lock_shared(1886352244, ?);";
    }

    /** Runs a transaction's first query, in one round trip with statements that begin with those of {@link #setup}. */
    static String[] start(Connection database, Watch watch, String setup, Query query) throws SQLException {
        var row = query.after(setup, watch.number).fetch(database);
        watch.answered();
        watch.begin(Phase.LIBRARY);
        return row;
    }

    /** Runs the work in a new transaction, and commits unless it throws. */
    void transact(Work work) throws Exception {
        transact(work, false);
    }

    /** After a failover, each idle connection would otherwise cost a try. */
    void discardIdleConnections() {
        if (transactions instanceof Pool pool) {
            pool.discardIdle();
        } else if (transactions instanceof SpringTransactions spring) {
            Hikari.evictConnections(spring.dataSource);
        }
    }

    void close() {
        watchdog.heartbeats.close();
        closeOwnConnections();
    }

    void closeOwnConnections() {
        if (transactions instanceof Pool pool) {
            pool.close();
        }
    }

    private String[] call(Query query, boolean isHeartbeat) throws Exception {
        var row = new AtomicReference<String[]>();
        // If the connection dies before the commit, the server must release the locks by itself.
        transact((database, watch) -> row.set(start(database, watch, setup(true, 20_000), query)), isHeartbeat);
        return row.get();
    }

    private void transact(Work work, boolean isHeartbeat) throws Exception {
        var watch = watchdog.begin(isHeartbeat);
        try {
            transactions.run(database -> runWatched(work, database, watch));
        } catch (Throwable thrown) {
            var error = watch.isAborted() ? new Silence(watchdog.silence()) : Callbacks.asException(thrown);
            boolean isCrowded =
                    watch.phase() == Phase.STARTING && Query.isAboutTheConnection(error) && watchdog.isAnswered(watch);
            throw isCrowded ? new Crowded(error) : error;
        } finally {
            watchdog.end(watch);
        }
    }

    private void runWatched(Work work, Connection database, Watch watch) throws Exception {
        watch.attach(database);
        if (transactions instanceof SpringTransactions spring) {
            spring.beforeCommitHooks(() -> watchdog.end(watch));
        }
        // The library's own idle connections are closed after a failure, but those of another pool may be dead.
        boolean isOwn = transactions instanceof Pool && database instanceof PGConnection;
        if (!isOwn && watchdog.distrustsConnections() && !database.isValid(VALIDATION_SECONDS)) {
            watchdog.distrustConnections();
            Watch.closeSocket(database);
            throw new Silence("a connection from the pool does not answer");
        }
        try {
            work.run(database, watch);
            watch.begin(Phase.COMMIT);
        } catch (SQLException error) {
            boolean isFirst = watch.phase() == Phase.STARTING || watch.isHeartbeat;
            if (isFirst && Query.sqlState(error).matches(STANDBY)) {
                Watch.closeSocket(database);
                discardIdleConnections();
            }
            throw error;
        }
    }
}
