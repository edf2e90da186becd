package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import java.util.stream.Stream;
import postrider.Judge.Phase;
import postrider.RejectedException.Reason;
import postrider.Result.Kind;

/** Runs the claims and handlers of one transaction, and records what happens to them. */
final class Progress {
    // The first claim declares a cursor that makes a commit fail, and sets a savepoint. Both exist only in the
    // library's transaction, so they also reveal that a handler has replaced it.
    private static final String RELEASE_GUARD = "close postrider_guard";
    private static final String EXAMINE = "rollback to savepoint postrider_guard";
    /** This fails if a handler has ended or aborted the transaction, or has undone the work of an earlier one. */
    private static final String CHECK_BATCH = "move postrider_batch";
    /**
     * After this time, a check is never left out. The server's idle timeout runs from the last statement, so the times
     * of handlers that send nothing would otherwise add up.
     */
    private static final long CHECK_PAUSE_NANOS = TimeUnit.SECONDS.toNanos(1);

    private static final String ENDED =
            "the handler committed or rolled back, and may have written outside the transaction: ";
    private static final String LEFT_OPEN = "the handler has left a COPY open: end or cancel it before you return";

    /** Whom an error of a later statement or of the commit concerns. */
    enum Suspect { DATABASE, HANDLER, BATCH }

    record JobResult(Job job, Result result) {}

    /** What has become of the library's transaction when a handler fails. */
    enum State { OPEN, ENDED, LOST }

    /** Leaves a transaction without a commit. */
    static final class Rollback extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    /** The verdicts of the jobs that have been claimed, which are the first of the batch. */
    final List<Verdict> verdicts = new ArrayList<>();
    /** The claimed jobs whose turn has come. */
    final List<Job> reached = new ArrayList<>();
    /** The job whose handler has failed, or null. */
    JobResult failure;
    Suspect suspect = Suspect.DATABASE;
    /** How many handlers have been called. */
    int handlers;
    /** The handler has committed or rolled back. */
    private boolean wasEnded;
    /** The handler has thrown an error. A deadline that passes afterwards is not its cause. */
    private boolean failedByItself;
    /** The handler has left a COPY open, so its connection was closed. */
    private boolean leftCopyOpen;
    /** The job whose handler was called last. It is null if the hooks of several may be running. */
    private volatile Job running;

    private final Options options;

    Progress(Options options) {
        this.options = options;
    }

    /** Records the first claim. An implementation of {@link Transactions} may repeat the transaction by itself. */
    void start(String verdict) {
        verdicts.clear();
        reached.clear();
        handlers = 0;
        failure = null;
        wasEnded = false;
        failedByItself = false;
        leftCopyOpen = false;
        suspect = Suspect.DATABASE;
        verdicts.add(Verdict.parse(verdict));
    }

    /** Records that the commit has failed after this job's handler. */
    void commitFailed(Job job, Exception error) {
        fail(job, error, Query.isDisconnection(error) ? State.LOST : State.OPEN);
    }

    void fail(Job job, Throwable error, State state) {
        wasEnded = state == State.ENDED;
        failure = singleOut(job, classify(error, state));
    }

    /** The results if the time limit is exceeded now. Without any, the messages are handled singly. */
    List<JobResult> afterTimeout(Throwable error) {
        var job = running;
        return job == null ? List.of() : List.of(singleOut(job, timedOut(error)));
    }

    /**
     * Whether the failure is the job's result. Otherwise an earlier handler may have caused it. A handler that has
     * ended the transaction must not run again, nor must one that hangs. A conflict costs no attempt anyway.
     */
    boolean failureCounts() {
        var kind = failure.result().kind();
        return handlers <= 1 || wasEnded || kind == Kind.CONFLICT || kind == Kind.TIMED_OUT;
    }

    /** Whether there is a failure that stands although the database has stopped answering afterwards. */
    boolean failureOutranksOutage() {
        return failure != null && (failedByItself || wasEnded);
    }

    /** Claims the jobs after the first in one statement, up to one that needs a transaction of its own. */
    void claimOthers(Connection database, Function<Job, Claim> claimOf, List<Job> jobs) throws SQLException {
        var claims = new ArrayList<Claim>();
        try {
            jobs.subList(1, jobs.size()).forEach(job -> claims.add(claimOf.apply(job)));
        } catch (RejectedException rejection) {
            // The error is reported when that message is the first of a transaction.
        }
        if (claims.isEmpty()) {
            return;
        }
        suspect = Suspect.BATCH;
        try {
            var answer = Claim.batch(claims).fetchFromPrimary(database)[0];
            if (!answer.isEmpty()) {
                Stream.of(answer.split(" ")).map(Verdict::parse).forEach(verdicts::add);
            }
        } catch (Throwable error) {
            jobs.subList(0, 1 + claims.size()).forEach(this::reach); // The same batch must not form again.
            throw error;
        }
    }

    /**
     * Runs the handlers of the claimed jobs, and finishes the transaction, which must not commit unless all have run.
     *
     * <p>This throws {@link Rollback} at a shutdown, and after a handler's failure, for which it sets {@link #failure}.
     */
    void handleAll(Connection database, Watch watch, Calls calls, List<Job> jobs, Handler handler,
            BooleanSupplier isStopping, Runnable onTimeout) throws Exception {
        var claimed = jobs.subList(0, verdicts.size());
        var plain = claimed.size() > 1 && calls.owns(database) ? new PlainStatements() : null;
        long checked = System.nanoTime();
        boolean inHandler = false;
        boolean endsBatch = false;
        try {
            for (var job : claimed) {
                reach(job);
                if (lastVerdict() != Verdict.PROCESS) {
                    continue;
                } else if (job != claimed.getFirst() && isStopping.getAsBoolean()) {
                    throw new Rollback();
                }
                inHandler = true;
                handlers++;
                running = job;
                watch.beginHandler(onTimeout);
                callApplication(database, watch, _ -> {
                    try (var loan = new Loan(database, plain)) {
                        handler.handle(job.message, loan.connection());
                    }
                    if (job != claimed.getLast()) {
                        requireFree(watch);
                        calls.transactions.betweenHandlers();
                    }
                });
                inHandler = false;
                if (suspect == Suspect.DATABASE) {
                    suspect = Suspect.HANDLER;
                }
                boolean isRecent = System.nanoTime() - checked < CHECK_PAUSE_NANOS;
                if (claimed.size() > 1 && !(plain != null && isRecent && plain.provesIntact(database))) {
                    Query.execute(database, CHECK_BATCH);
                    checked = System.nanoTime();
                }
            }
            if (Collections.frequency(verdicts, Verdict.DUPLICATE) == verdicts.size()) {
                watch.proof.foundOnlyDuplicates();
            }
            endsBatch = claimed.size() > 1;
            calls.finish(database, watch, RELEASE_GUARD);
            running = handlers > 1 ? null : running;
        } catch (Throwable cause) {
            if (watch.timeout() != null || cause instanceof Rollback && !inHandler) {
                throw cause;
            }
            watch.begin(Phase.LIBRARY);
            // The statement after a handler fails like this if the handler has broken or ended the transaction.
            boolean blamed = inHandler || !endsBatch && Query.sqlState(cause).matches("|25P02|25P03|34000");
            if (!blamed || lastVerdict() != Verdict.PROCESS) {
                throw cause;
            }
            var state = leftCopyOpen ? State.OPEN : examine(database);
            fail(reached.getLast(), Callbacks.readable(cause), state);
            throw new Rollback();
        }
    }

    /**
     * Runs code of the application, and ends its time limit. If it was late or leaves the connection unusable, this
     * closes the connection and throws.
     */
    private void callApplication(Connection database, Watch watch, Transactions.Work code) throws Exception {
        try {
            code.run(database);
        } catch (Throwable error) {
            failedByItself = true;
            if (watch.endHandler()) {
                Cleanup.after(error, () -> leftCopyOpen |= watch.closeIfCopying());
            }
            throw error;
        }
        if (!watch.endHandler()) {
            throw new Rollback();
        }
        requireFree(watch);
    }

    private void requireFree(Watch watch) {
        leftCopyOpen = watch.closeIfCopying();
        if (leftCopyOpen) {
            throw new IllegalStateException(LEFT_OPEN);
        }
    }

    private static Result timedOut(Throwable error) {
        return new Result(Kind.TIMED_OUT, Query.describe(error), error);
    }

    /** The verdict of the job that was reached last. */
    private Verdict lastVerdict() {
        return verdicts.get(reached.size() - 1);
    }

    private void reach(Job job) {
        job.tried = true;
        reached.add(job);
    }

    /** Only the job that has failed needs a transaction of its own. The earlier ones can share one again. */
    private JobResult singleOut(Job failed, Result result) {
        reached.forEach(job -> job.tried = job == failed);
        return new JobResult(failed, result);
    }

    /** Classifies an error of the handler or the commit. */
    private Result classify(Throwable error, State state) {
        var text = Query.describe(error);
        if (Query.isIdleTimeout(error)) {
            return timedOut(options.timeout().initCause(error));
        } else if (state == State.ENDED) {
            // Another attempt could repeat what the handler wrote outside the transaction.
            // This overrides the reason of a rejection that the handler has thrown.
            var cause = error instanceof RejectedException ? new IllegalStateException(text, error) : error;
            return new Result(Kind.POISON, ENDED + text, cause);
        } else if (state == State.LOST) {
            return new Result(Kind.LOST, text, error);
        } else if (error instanceof RejectedException own) {
            boolean isFinal = own.reason() == Reason.POISON || own.reason() == Reason.MISMATCH;
            return new Result(isFinal ? Kind.POISON : Kind.FAILED, text, error);
        }
        return new Result(Query.isConflict(error) ? Kind.CONFLICT : Kind.FAILED, text, error);
    }

    private static State examine(Connection database) {
        try {
            Query.execute(database, EXAMINE);
            return State.OPEN;
        } catch (Throwable error) {
            return Query.sqlState(Callbacks.readable(error)).matches("25P01|3B001") ? State.ENDED : State.LOST;
        }
    }
}
