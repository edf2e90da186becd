package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import org.postgresql.PGConnection;
import postrider.Judge.Phase;

/**
 * Runs the transactions of a processor, each under its deadlines, and proves each commit that leads to an
 * acknowledgement. It is thread-safe.
 */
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

    /** The application's code has exceeded its time limit, so its connection was closed. */
    static final class TimedOut extends SQLException {
        private static final long serialVersionUID = 1;

        TimedOut(TimeoutException cause) {
            super(cause);
        }
    }

    /** The statements of a transaction. The first must tell the watch of its answer, as {@link #start} does. */
    interface Work {
        void run(Connection database, Watch watch) throws Exception;
    }

    final Transactions transactions;
    final Deadlines deadlines;

    private final Options options;

    Calls(Transactions transactions, Options options) {
        this.transactions = transactions;
        this.options = options;
        this.deadlines = new Deadlines(this, options);
    }

    /** Runs a query in a READ COMMITTED transaction of its own. */
    String[] call(Query query) throws Exception {
        var row = new AtomicReference<String[]>();
        runInAdapter((database, watch) -> row.set(start(database, watch, Setup.forCall(options, false), query)));
        return row.get();
    }

    /** Like {@link #call}, for a query that an acknowledgement can follow. */
    String[] callWithProof(Query query) throws Exception {
        var row = new AtomicReference<String[]>();
        transact((database, watch) -> {
            var answer = start(database, watch, Setup.forCall(options, true), Proof.withTicket(query));
            row.set(watch.proof.takeTicket(answer));
            if (commitsItself()) {
                finish(database, watch, "select 1");
            }
        });
        return row.get();
    }

    /** Like {@link #call}, for a query that recurs without any message and so should not be traced. */
    String[] poll(Query query) throws Exception {
        return Tracing.unsampled(() -> call(query));
    }

    /** Runs a transaction's first query, in one round trip with statements that begin with those of {@link Setup}. */
    private static String[] start(Connection database, Watch watch, String setup, Query query) throws SQLException {
        var row = query.after(setup).fetchFromPrimary(database);
        watch.answered();
        watch.begin(Phase.LIBRARY);
        return row;
    }

    /** Begins a handler's transaction with a claim, keeps its ticket for the proof, and returns the verdict. */
    String startWithClaim(Connection database, Watch watch, Claim claim, boolean takesTurn, Duration statementTimeout)
            throws SQLException {
        long millis = statementTimeout.toMillis();
        var query = claim.guarded(takesTurn, millis, Setup.idleMillis(options));
        // The driver would send BEGIN as a request of its own, and the answer to that would wake this thread.
        boolean begins = owns(database) && !Proof.isInTransaction(database);
        if (begins) {
            database.setAutoCommit(true);
        }
        String answer;
        try {
            answer = start(database, watch, Setup.forHandler(begins, millis), query)[0];
        } finally {
            if (begins && !database.isClosed()) {
                database.setAutoCommit(false); // This sends nothing, and keeps the transaction open.
            }
        }
        return watch.proof.takeTicket(answer.split("@", 2))[0];
    }

    /** Runs the last statement of a transaction whose commit has to be proven. */
    void finish(Connection database, Watch watch, String statement) throws SQLException {
        watch.begin(Phase.COMMIT);
        // Any statement fails in an aborted transaction, and the server then skips the commit.
        // The driver sends nothing for the pool's own commit() if the transaction has already ended.
        Query.execute(database, commitsItself() ? statement + "; commit" : statement);
        watch.answered();
    }

    /**
     * Runs the work in a new transaction, and commits unless it throws. If the work has fetched a ticket, this returns
     * only when the server has confirmed the commit.
     */
    void transact(Work work) throws Exception {
        var proof = runInAdapter(work).proof;
        if (proof.isNeeded() && !commitsItself()) {
            proof.accept(askAbout(proof));
        }
    }

    /** After a failover, each idle connection would otherwise cost a try. */
    void discardIdleConnections() {
        if (transactions instanceof Pool pool) {
            pool.discardIdle();
        } else if (transactions instanceof SpringTransactions spring) {
            Hikari.evictConnections(spring.dataSource);
        }
    }

    /** Closes the library's own idle connections. */
    void close() {
        if (transactions instanceof Pool pool) {
            pool.close();
        }
    }

    /** Whether no pool or ORM of the application has the connection. */
    boolean owns(Connection database) {
        return transactions instanceof Pool && database instanceof PGConnection;
    }

    /** Whether the library sends the COMMIT, and so needs no question after it. */
    private boolean commitsItself() {
        return transactions instanceof Pool;
    }

    /** Sends no setup, which could fail in the transaction of a test. The question takes no lock. */
    private String askAbout(Proof proof) throws Crowded, Proof.UnknownOutcome {
        var answer = new AtomicReference<String>();
        try {
            runInAdapter((database, watch) -> {
                answer.set(proof.ask(database));
                watch.answered();
            });
        } catch (Crowded crowded) {
            throw crowded;
        } catch (Exception error) {
            throw new Proof.UnknownOutcome(error);
        }
        return answer.get();
    }

    private Watch runInAdapter(Work work) throws Exception {
        var watch = deadlines.begin();
        var watched = new WatchedWork(work, watch);
        try {
            CurrentCommit.run(transactions, watched);
            watched.requireFinished();
            if (watch.timeout() != null) {
                throw watch.timeout(); // The adapter has hidden the failure of its commit.
            }
            return watch;
        } catch (Throwable thrown) {
            if (watch.timeout() != null) {
                throw new TimedOut(watch.timeout());
            }
            var error = watch.isAborted() ? new Silence(deadlines.silence()) : Callbacks.asException(thrown);
            boolean isCrowded =
                    watch.phase() == Phase.STARTING && Query.isAboutTheConnection(error) && deadlines.isAnswered(watch);
            throw isCrowded ? new Crowded(error) : error;
        } finally {
            deadlines.end(watch);
        }
    }

    private void runWatched(Work work, Connection database, Watch watch) throws Exception {
        watch.attach(database);
        // The library's own idle connections are closed after a failure, but those of another pool may be dead.
        if (!owns(database) && deadlines.distrustsConnections() && !database.isValid(VALIDATION_SECONDS)) {
            deadlines.distrustConnections();
            watch.closeSocket();
            throw new Silence("a connection from the pool does not answer");
        }
        try {
            work.run(database, watch);
            watch.begin(Phase.COMMIT);
        } catch (SQLException error) {
            if (watch.phase() == Phase.STARTING && Query.sqlState(error).matches(STANDBY)) {
                watch.closeSocket();
                discardIdleConnections();
            }
            throw error;
        }
    }

    /** What an adapter is given. It remembers how its last call has ended, whatever the adapter reports. */
    private final class WatchedWork implements CurrentCommit.Work {
        private final Work work;
        private final Watch watch;
        private volatile boolean isFinished;
        private volatile Throwable thrown;

        WatchedWork(Work work, Watch watch) {
            this.work = work;
            this.watch = watch;
        }

        @Override
        public void run(Connection database) throws Exception {
            isFinished = false;
            thrown = null;
            try {
                runWatched(work, database, watch);
                isFinished = true;
            } catch (Throwable error) {
                thrown = error;
                throw error;
            }
        }

        @Override
        public void beforeHooks(Connection database) {
            if (isOwn(database)) {
                watch.beginHooks();
            }
        }

        @Override
        public void afterHooks(Connection database) {
            if (isOwn(database) && watch.endHandler()) {
                watch.closeIfCopying();
                watch.begin(Phase.COMMIT);
            }
        }

        @Override
        public void confirm(Connection database, DataSource source) throws SQLException {
            if (!isOwn(database)) {
                return;
            } else if (watch.timeout() != null) {
                throw new TimedOut(watch.timeout());
            }
            watch.answered();
            if (watch.proof.isNeeded()) {
                watch.proof.accept(askQuickly(database, source));
            }
            watch.begin(Phase.HOOKS);
        }

        void requireFinished() throws Throwable {
            if (thrown != null) {
                throw thrown;
            } else if (!isFinished) {
                throw new SQLException("Transactions.run has returned without running its work", "25000");
            }
        }

        /** A handler or a hook can use the adapter for a transaction of its own. */
        private boolean isOwn(Connection database) {
            return isFinished && database == watch.connection;
        }

        private String askQuickly(Connection database, DataSource source) throws Proof.UnknownOutcome {
            try {
                if (!database.isClosed()) {
                    watch.begin(Phase.LIBRARY);
                    return watch.proof.askQuickly(database);
                }
                // A JPA provider can give its connection back as part of the commit.
                watch.attach(null);
                try (var another = source.getConnection()) {
                    watch.attach(another);
                    return watch.proof.askQuickly(another);
                }
            } catch (Throwable error) {
                throw new Proof.UnknownOutcome(Callbacks.asException(error));
            }
        }
    }
}
