package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import postrider.Judge.Phase;

/** Runs the claims and handlers of one transaction, and records how far it has come. */
final class Progress {
    // A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
    // library's transaction, so they also reveal that a handler has replaced it.
    static final String GUARD = "declare postrider_guard cursor with hold"
            + " for select current_setting('postrider: a handler must not commit'); savepoint postrider_guard;";
    private static final String RELEASE_GUARD = "close postrider_guard";
    private static final String EXAMINE = "rollback to savepoint postrider_guard";
    /** Like the guard, the cursor exists only in the library's transaction, so this cannot commit by itself. */
    private static final Query CLAIM_NEXT = new Query("fetch postrider_claims");

    /** What has become of the library's transaction when a handler fails. */
    enum State { OPEN, ENDED, LOST }

    /** Leaves a transaction without a commit. */
    static final class Rollback extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    /** The verdicts of the jobs that have been claimed, which are the first of the batch. */
    final List<Verdict> verdicts = new ArrayList<>();
    /** The error of the last claimed job's handler. */
    Throwable failure;
    State state;

    /**
     * Handles the first job, which has been claimed, and then claims and handles one job after another.
     *
     * <p>The batch ends early at a shutdown, or before a message that cannot be handled now. The work done until then
     * is committed. After a handler's failure, this sets {@link #failure} and throws {@link Rollback}.
     */
    void handleAll(Connection database, Watch watch, Transactions transactions, Function<Job, Claim> claimOf,
            List<Job> jobs, Handler handler, BooleanSupplier isStopping) throws Exception {
        boolean inHandler = false;
        try {
            for (var job : jobs.subList(0, 1 + declareClaims(database, claimOf, jobs.subList(1, jobs.size())))) {
                if (job != jobs.get(0) && (isStopping.getAsBoolean() || !claimNext(database, job))) {
                    break;
                }
                if (lastVerdict() == Verdict.PROCESS) {
                    inHandler = true;
                    watch.begin(Phase.HANDLER);
                    try (var loan = new Loan(database, watch::answered)) {
                        handler.handle(job.message, loan.connection());
                    }
                    if (job != jobs.get(jobs.size() - 1)) {
                        transactions.betweenHandlers();
                    }
                    inHandler = false;
                }
                watch.begin(Phase.LIBRARY);
            }
            watch.begin(Phase.COMMIT);
            // The driver sends nothing for the pool's own commit() if the transaction has already ended.
            execute(database, transactions instanceof Pool ? RELEASE_GUARD + "; commit" : RELEASE_GUARD);
        } catch (Throwable cause) {
            watch.begin(Phase.LIBRARY);
            // The statement after a handler fails like this if the handler has broken or ended the transaction.
            boolean blamed = inHandler || Query.sqlState(cause).matches("|25P02|34000");
            if (!blamed || lastVerdict() != Verdict.PROCESS) {
                throw cause;
            }
            failure = Callbacks.readable(cause);
            state = examine(database);
            throw new Rollback();
        }
    }

    private Verdict lastVerdict() {
        return verdicts.get(verdicts.size() - 1);
    }

    /** Prepares the claims of the jobs before the first that cannot be claimed, and returns their number. */
    private static int declareClaims(Connection database, Function<Job, Claim> claimOf, List<Job> jobs)
            throws SQLException {
        var claims = new ArrayList<Claim>();
        try {
            jobs.forEach(job -> claims.add(claimOf.apply(job)));
        } catch (RejectedException rejection) {
            // The error is reported when that message is the first of a transaction.
        }
        if (!claims.isEmpty()) {
            jobs.get(0).tried = true; // From here on, an error may concern any message of the batch.
            Claim.declare(claims).fetch(database);
        }
        return claims.size();
    }

    /** Returns false for a message that must be dealt with on its own. */
    private boolean claimNext(Connection database, Job job) throws SQLException {
        job.tried = true;
        try {
            return verdicts.add(Verdict.parse(CLAIM_NEXT.fetch(database)[0]));
        } catch (RejectedException | Claim.MustDefer notNow) {
            return false;
        }
    }

    private static State examine(Connection database) {
        try {
            execute(database, EXAMINE);
            return State.OPEN;
        } catch (SQLException error) {
            return Query.sqlState(error).matches("25P01|3B001") ? State.ENDED : State.LOST;
        }
    }

    private static void execute(Connection database, String sql) throws SQLException {
        try (var statement = database.createStatement()) {
            statement.execute(sql);
        }
    }
}
