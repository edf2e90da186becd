package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.nio.channels.ClosedByInterruptException;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.HexFormat;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BooleanSupplier;
import postrider.Progress.Rollback;
import postrider.Progress.State;
import postrider.RejectedException.Reason;

/**
 * Runs handlers in inbox transactions, and decides what becomes of each message. It is thread-safe once configured,
 * as long as each job has one caller at a time.
 */
final class Attempts {
    private static final Logger LOG = System.getLogger("postrider");

    /** After this many conflicts a message runs alone, so that it cannot keep losing to the other workers. */
    private static final int CONFLICTS_BEFORE_ALONE = 5;
    /** Further conflicts count as failures, so that a handler that always causes one is parked in the end. */
    private static final int FREE_CONFLICTS = 50;
    /** For how long batches take turns after one of them had a conflict. */
    private static final Duration TURNS = Duration.ofSeconds(30);
    /** The SQLSTATEs that earlier handlers of a batch can cause: two timeouts, and an existing temporary table. */
    private static final String INTERFERENCE = "55P03|57014|42P07";

    /** postrider.inbox_heartbeat allows 20 seconds. */
    private static final int HEARTBEAT_SECONDS = 3;
    private static final String ENDED =
            "the handler committed or rolled back, and may have written outside the transaction: ";

    int limit = 8;
    Duration earlyWait = Duration.ofSeconds(5);
    int statementTimeoutMillis = 30_000;
    OutcomeListener listener = (message, outcome, duration) -> {};
    /** Whether other handlers may be running in this process. */
    boolean concurrent;
    BooleanSupplier isStopping = () -> false;
    Transactions transactions;

    /** Whether the inbox is too old for other isolation levels. */
    private volatile boolean readCommitted;
    private volatile long turnsUntil = System.nanoTime();

    private final Inbox inbox;
    private final int process = ThreadLocalRandom.current().nextInt(Integer.MAX_VALUE);
    private final Set<String> warned = ConcurrentHashMap.newKeySet();
    private final ScheduledThreadPoolExecutor heartbeats = new ScheduledThreadPoolExecutor(1, task -> {
        var thread = new Thread(task, "postrider-heartbeat");
        thread.setDaemon(true);
        return thread;
    });

    Attempts(Inbox inbox) {
        this.inbox = inbox;
        heartbeats.setRemoveOnCancelPolicy(true);
        heartbeats.setKeepAliveTime(10, TimeUnit.SECONDS);
        heartbeats.allowCoreThreadTimeOut(true);
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    void check() throws SQLException {
        var trial = inbox.claimArguments(new Message(UUID.randomUUID().toString(), new byte[0]));
        try {
            transact(trial, new Progress(), false, database -> {
                throw new Rollback();
            });
        } catch (Exception error) {
            throw error instanceof SQLException own ? own : new SQLException(Query.describe(error), error);
        }
    }

    /**
     * Makes one attempt. A job is left with an outcome, a rejection or the time of its next try. Jobs of a batch can
     * also be left unchanged.
     */
    void run(List<Job> jobs, Handler handler) throws InterruptedException {
        var first = jobs.get(0);
        first.tried = true;
        long started = System.nanoTime();
        Job failed = null;
        var watch = heartbeats.scheduleWithFixedDelay(this::heartbeat, 1, HEARTBEAT_SECONDS, TimeUnit.SECONDS);
        try {
            var arguments = inbox.claimArguments(first.message);
            if (!first.message.redelivered() || first.noted || noteStart(first)) {
                failed = handle(jobs, arguments, handler);
            }
            first.outages = 0;
        } catch (Exception error) {
            throwIfInterrupted(error);
            afterError(jobs, error);
        } finally {
            watch.cancel(false);
        }
        long nanos = (System.nanoTime() - started) / jobs.stream().filter(job -> job.tried).count();
        for (var job : jobs) {
            if (job.outcome != null || job.rejection != null || job == failed) {
                report(job, nanos);
            }
        }
    }

    /** Keeps a shutdown from being counted as a crash. */
    void abandon(List<Job> jobs) {
        try {
            for (var job : jobs) {
                cancelNote(job);
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "the shutdown may count as an attempt: " + error);
        }
    }

    /** Claims a message in a new transaction and runs the work. Returns whether it committed. */
    private boolean transact(Object[] arguments, Progress progress, boolean takeTurn, Transactions.Work work)
            throws Exception {
        boolean wasReadCommitted = readCommitted;
        var setup = setup(wasReadCommitted) + (takeTurn ? turn() : "") + Progress.GUARD;
        try {
            transactions.run(database -> {
                var verdict = Inbox.claimQuery(arguments).after(setup).fetch(database)[0];
                // An implementation of Transactions may repeat the transaction by itself.
                progress.verdicts.clear();
                progress.failure = null;
                progress.verdicts.add(Verdict.parse(verdict));
                work.run(database);
            });
            return true;
        } catch (Rollback expected) {
            return false;
        } catch (Exception error) {
            if (wasReadCommitted || !progress.verdicts.isEmpty() || !Query.sqlState(error).equals("PR001")) {
                throw error;
            }
        }
        readCommitted = true;
        warnOnce("handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is too"
                + " old: run `postrider init --inbox` and restart the consumer");
        return transact(arguments, progress, takeTurn, work);
    }

    /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
    private Job handle(List<Job> jobs, Object[] arguments, Handler handler) throws Exception {
        var progress = new Progress();
        boolean committed = false;
        try {
            committed = transact(arguments, progress, jobs.size() > 1 && turnsUntil - System.nanoTime() > 0, it -> {
                if (concurrent && isStopping.getAsBoolean()) {
                    throw new Rollback(); // This worker has been waiting for a connection or a lock.
                }
                progress.handleAll(it, transactions, inbox, jobs, handler, isStopping);
            });
        } catch (Exception error) {
            if (progress.failure == null) {
                if (jobs.size() > 1 && jobs.get(1).tried) {
                    throwIfInterrupted(error);
                    split(error);
                    return null;
                }
                if (error instanceof RejectedException) {
                    cancelNote(jobs.get(0));
                }
                if (!progress.verdicts.contains(Verdict.PROCESS)) {
                    throw error;
                }
                progress.failure = error; // The commit failed.
                progress.state = Query.sqlState(error).matches("08...|57P..") ? State.LOST : State.OPEN;
            }
        }
        if (progress.failure != null) {
            return afterFailure(jobs, jobs.get(progress.verdicts.size() - 1), progress.failure, progress.state);
        }
        for (int i = 0; committed && i < progress.verdicts.size(); i++) {
            if (progress.verdicts.get(i) == Verdict.STALE) {
                cancelNote(jobs.get(i));
            }
            jobs.get(i).outcome = progress.verdicts.get(i);
            jobs.get(i).noted = false;
        }
        return null;
    }

    /** Decides whether a handler's failure counts as an attempt. Returns its job if it does. */
    private Job afterFailure(List<Job> jobs, Job job, Throwable cause, State state) throws Exception {
        throwIfInterrupted(cause);
        job.error = cause;
        var text = (state == State.ENDED ? ENDED : "") + Query.describe(cause);
        if (state == State.LOST && !job.lost) {
            // This is probably an outage. The handler is blamed if it recurs while the database works.
            LOG.log(Level.WARNING, job.message.id() + ": lost the database connection, retrying: " + text);
            job.lost = true;
            job.retryAfter(1, 5000);
            return null;
        }
        if (state != State.ENDED && !(cause instanceof RejectedException)) {
            if (Query.isConflict(cause) && job.conflicts < FREE_CONFLICTS) {
                afterConflict(jobs, job, cause);
                return null;
            }
            if (job != jobs.get(0) && Query.sqlState(cause).matches(INTERFERENCE)) {
                split(cause);
                return null;
            }
        }
        // Another attempt could repeat what the handler wrote outside the transaction.
        var reason = state == State.ENDED ? Reason.POISON
                : cause instanceof RejectedException own ? own.reason() : Reason.EXHAUSTED;
        if (reason == Reason.POISON || reason == Reason.MISMATCH) {
            job.rejection = new RejectedException(reason, text, cause, 1, Instant.now());
        }
        var row = call(new Query("select attempts, extract(epoch from first_failed_at)::bigint"
                + " from postrider.inbox_record_failure(?, ?, ?, source => ?)",
                inbox.consumer(), job.message.id(), text, inbox.source()));
        job.noted = false;
        if (row[0] == null) { // Another copy was completed in the meantime.
            job.outcome = job.rejection == null ? Verdict.DUPLICATE : null;
        } else if (job.rejection != null || Integer.parseInt(row[0]) >= limit) {
            job.rejection = rejection(reason, text, cause, row);
        } else {
            LOG.log(Level.WARNING, job.message.id() + ": failure " + row[0] + ": " + text, cause);
            job.retryAfter(Integer.parseInt(row[0]), 30_000);
        }
        return job;
    }

    private void afterConflict(List<Job> jobs, Job job, Throwable error) {
        job.conflicts++;
        job.alone |= job.conflicts >= CONFLICTS_BEFORE_ALONE;
        job.due = System.nanoTime() + Outage.backoffMillis(job.conflicts, 5000) * 1_000_000 / 10;
        if (jobs.size() > 1) {
            split(error);
        }
    }

    /** Deals with an error of a batch that costs no attempt. The jobs that it reached are now marked as tried. */
    private void split(Throwable error) {
        LOG.log(Level.WARNING, "a batch failed, so its messages are handled singly: " + error);
        if (Query.isConflict(error)) {
            // Concurrent batches that update the same rows would deadlock again and again.
            turnsUntil = System.nanoTime() + TURNS.toNanos();
        }
    }

    /** Deals with an error that did not come from the handler. */
    private void afterError(List<Job> jobs, Exception error) {
        var job = jobs.get(0);
        job.error = error;
        if (error instanceof RejectedException rejection) {
            job.earlySince = Objects.requireNonNullElse(job.earlySince, System.nanoTime());
            job.retryAfter(1, 100);
            var waited = Duration.ofNanos(System.nanoTime() - job.earlySince);
            if (rejection.reason() != Reason.EARLY || waited.compareTo(earlyWait) >= 0) {
                job.rejection = rejection;
            }
        } else if (Query.sqlState(error).matches("22P0[25]|22021|22003|PR00[45]")) {
            // These errors concern the message's own id or sequence number, so waiting does not help.
            job.rejection = RejectedException.poison(Query.describe(error));
        } else if (Query.isConflict(error)) {
            afterConflict(jobs, job, error);
        } else {
            LOG.log(Level.WARNING, "cannot use the database, retrying: " + error);
            job.unreachable = true;
            job.lost = false;
            job.retryAfter(++job.outages, 5000);
        }
    }

    /** Makes the attempt count even if the process dies. Returns whether the handler may run now. */
    private boolean noteStart(Job job) throws Exception {
        String[] row;
        try {
            row = call(new Query("select attempts, extract(epoch from first_failed_at)::bigint, last_error, verdict"
                    + " from postrider.inbox_start_attempt(?, ?, ?, ?, ?)",
                    inbox.consumer(), job.message.id(), limit, job.alone || !concurrent, inbox.source()));
        } catch (Exception error) {
            if (isMissing("inbox_start_attempt", error)) {
                return true;
            }
            throw error;
        }
        if (row[3].equals("exhausted")) {
            job.rejection = rejection(Reason.EXHAUSTED, row[2], null, row);
        }
        job.alone |= row[3].equals("alone");
        job.noted = row[3].equals("start");
        return job.noted;
    }

    private void cancelNote(Job job) throws Exception {
        if (job.noted) {
            var sql = "select postrider.inbox_cancel_attempt(?, ?, ?)";
            call(new Query(sql, inbox.consumer(), job.message.id(), inbox.source()));
            job.noted = false;
        }
    }

    /** Shows that this process is alive, and ends the sessions of a frozen one that blocks it. */
    private void heartbeat() {
        try {
            var sql = "select count(pg_terminate_backend(pid)) from postrider.inbox_heartbeat(?) as pid";
            var ended = call(new Query(sql, process))[0];
            if (!ended.equals("0")) {
                LOG.log(Level.WARNING, "terminated " + ended + " database sessions of a frozen consumer");
            }
        } catch (Exception error) {
            if (!isMissing("inbox_heartbeat", error)) {
                LOG.log(Level.WARNING, "cannot check for frozen consumers: " + error);
            }
        }
    }

    /** Runs a query in a transaction of its own. */
    private String[] call(Query query) throws Exception {
        var row = new AtomicReference<String[]>();
        transactions.run(database -> row.set(query.after(setup(true)).fetch(database)));
        return row.get();
    }

    /** Overrides the role's defaults, locally so that a pooler can be used, and names the process. */
    private String setup(boolean inReadCommitted) {
        return "set transaction " + (inReadCommitted ? "isolation level read committed " : "") + "read write;"
                + " set local statement_timeout = " + statementTimeoutMillis + "; set local lock_timeout = 0;"
                + " set local idle_in_transaction_session_timeout = 0;"
                + " select pg_advisory_xact_lock_shared(1886352244, " + process + ");";
    }

    /** Waits for the other batches of this consumer that have taken this lock, in any process. */
    private String turn() {
        var name = HexFormat.of().formatHex(inbox.consumer().getBytes(StandardCharsets.UTF_8));
        return "select pg_advisory_xact_lock(1886352245, hashtext('" + name + "'));";
    }

    /** Recognises the inbox of an earlier release, and warns once. */
    private boolean isMissing(String function, Exception error) {
        boolean isMissing = Query.sqlState(error).equals("42883");
        if (isMissing) {
            warnOnce("postrider." + function + " is missing: run `postrider init --inbox`");
        }
        return isMissing;
    }

    private void warnOnce(String text) {
        if (warned.add(text)) {
            LOG.log(Level.WARNING, text);
        }
    }

    private void report(Job job, long nanos) {
        if (job.rejection != null) {
            job.alone = false;
            job.due = job.received;
        }
        try {
            listener.onOutcome(job.message, job.result(), Duration.ofNanos(nanos));
        } catch (RuntimeException error) {
            LOG.log(Level.WARNING, "the outcome listener failed", error);
        }
    }

    /** The row starts with the number of attempts and the time of the first failure. */
    private static RejectedException rejection(Reason reason, String text, Throwable cause, String[] row) {
        var since = Instant.ofEpochSecond(Long.parseLong(row[1]));
        return new RejectedException(reason, text, cause, Integer.parseInt(row[0]), since);
    }

    /** Recognises an interrupt, also if a handler or a driver has wrapped it. */
    private static void throwIfInterrupted(Throwable error) throws InterruptedException {
        if (Thread.interrupted() || Query.causes(error).anyMatch(cause -> cause instanceof InterruptedException
                || cause instanceof ClosedByInterruptException)) {
            throw error instanceof InterruptedException own ? own
                    : (InterruptedException) new InterruptedException().initCause(error);
        }
    }
}
