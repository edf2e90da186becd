package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.nio.channels.ClosedByInterruptException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;
import postrider.RejectedException.Reason;

/**
 * Runs handlers in inbox transactions, and decides what becomes of each message. It is thread-safe once configured,
 * as long as each job has one caller at a time.
 */
final class Attempts {
    private static final Logger LOG = System.getLogger("postrider");

    // A commit runs the query of a held cursor, and this one fails. The cursor and the savepoint exist only in the
    // library's transaction, so they also reveal that a handler has replaced it.
    private static final String GUARD = "declare postrider_guard cursor with hold"
            + " for select current_setting('postrider: a handler must not commit'); savepoint postrider_guard;";
    private static final String CHECK_GUARD = "move 0 in postrider_guard";
    private static final String RELEASE_GUARD = "close postrider_guard";
    private static final String EXAMINE = "rollback to savepoint postrider_guard";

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
    Transactions transactions;

    private final Inbox inbox;
    private final int process = ThreadLocalRandom.current().nextInt(Integer.MAX_VALUE);
    private final Set<String> warned = ConcurrentHashMap.newKeySet();
    private final ScheduledThreadPoolExecutor heartbeats = new ScheduledThreadPoolExecutor(1, task -> {
        var thread = new Thread(task, "postrider-heartbeat");
        thread.setDaemon(true);
        return thread;
    });

    /** What has become of the library's transaction when a handler fails. */
    private enum State { OPEN, ENDED, LOST }

    /** Leaves a transaction without a commit. */
    private static final class Rollback extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    /** How far one transaction has come. */
    private static final class Progress {
        String[] verdicts;
        Job current;
        Throwable failure;
        State state;
    }

    Attempts(Inbox inbox) {
        this.inbox = inbox;
        heartbeats.setRemoveOnCancelPolicy(true);
        heartbeats.setKeepAliveTime(10, TimeUnit.SECONDS);
        heartbeats.allowCoreThreadTimeOut(true);
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    void check() throws SQLException {
        var trial = inbox.claimRow(new Message(UUID.randomUUID().toString(), new byte[0]));
        try {
            transactions.run(database -> {
                inbox.claimQuery(List.of(trial)).after(setup()).fetch(database);
                throw new Rollback();
            });
        } catch (Rollback expected) {
            LOG.log(Level.TRACE, "the database accepts claims");
        } catch (Exception error) {
            throw error instanceof SQLException own ? own : new SQLException(Query.describe(error), error);
        }
    }

    /** Makes one attempt. Afterwards each job has an outcome, a rejection, or the time of its next try. */
    void run(List<Job> jobs, Handler handler) throws InterruptedException {
        var first = jobs.get(0);
        long started = System.nanoTime();
        var rows = new ArrayList<String>();
        for (var job : jobs) {
            try {
                rows.add(inbox.claimRow(job.message));
            } catch (RejectedException rejection) {
                job.rejection = rejection;
                report(job, 0);
                return;
            }
        }
        Job failed = null;
        var watch = heartbeats.scheduleWithFixedDelay(this::heartbeat, 1, HEARTBEAT_SECONDS, TimeUnit.SECONDS);
        try {
            if (!first.message.redelivered() || first.noted || noteStart(first)) {
                failed = handle(jobs, rows, handler);
            }
            first.outages = 0;
        } catch (Exception error) {
            throwIfInterrupted(error);
            if (jobs.size() == 1) {
                afterError(first, error);
            }
        } finally {
            watch.cancel(false);
        }
        for (var job : jobs) {
            if (job.outcome != null || job.rejection != null || job == failed) {
                report(job, (System.nanoTime() - started) / jobs.size());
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

    /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
    private Job handle(List<Job> jobs, List<String> rows, Handler handler) throws Exception {
        var progress = new Progress();
        try {
            transactions.run(database -> work(database, jobs, rows, handler, progress));
        } catch (Exception error) {
            if (progress.current == null) {
                if (error instanceof RejectedException) {
                    cancelNote(jobs.get(0));
                }
                throw error;
            }
            if (progress.failure == null) { // The commit failed.
                if (jobs.size() > 1) {
                    return null;
                }
                progress.failure = error;
                progress.state = sqlState(error).matches("08...|57P..") ? State.LOST : State.OPEN;
            }
            return afterFailure(progress.current, progress.failure, progress.state);
        }
        for (int i = 0; i < jobs.size(); i++) {
            var verdict = Verdict.parse(progress.verdicts[i]);
            if (verdict == Verdict.STALE) {
                cancelNote(jobs.get(i));
            }
            jobs.get(i).outcome = verdict;
            jobs.get(i).noted = false;
        }
        return null;
    }

    private void work(Connection database, List<Job> jobs, List<String> rows, Handler handler, Progress progress)
            throws SQLException {
        progress.verdicts = inbox.claimQuery(rows).after(setup() + GUARD).fetch(database)[0].split(" ");
        var work = new ArrayList<Job>();
        for (int i = 0; i < jobs.size(); i++) {
            if (Verdict.parse(progress.verdicts[i]) == Verdict.PROCESS) {
                work.add(jobs.get(i));
            }
        }
        if (work.isEmpty()) {
            execute(database, RELEASE_GUARD);
        }
        for (var job : work) {
            progress.current = job;
            try {
                Tracing.handle(inbox.consumer(), handler, job.message, database);
                execute(database, job == work.get(work.size() - 1) ? RELEASE_GUARD : CHECK_GUARD);
            } catch (Exception | Error cause) {
                progress.failure = cause;
                progress.state = examine(database);
                throw new Rollback();
            }
        }
    }

    private Job afterFailure(Job job, Throwable cause, State state) throws Exception {
        throwIfInterrupted(cause);
        var text = (state == State.ENDED ? ENDED : "") + Query.describe(cause);
        if (state == State.LOST && !job.lost) {
            // This is probably an outage. The handler is blamed if it recurs while the database works.
            LOG.log(Level.WARNING, job.message.id() + ": lost the database connection, retrying: " + text);
            job.lost = true;
            job.retryAfter(1, 5000);
            return null;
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

    /** Deals with an error that did not come from the handler. */
    private void afterError(Job job, Exception error) {
        if (error instanceof RejectedException rejection) {
            job.earlySince = Objects.requireNonNullElse(job.earlySince, System.nanoTime());
            job.retryAfter(1, 100);
            var waited = Duration.ofNanos(System.nanoTime() - job.earlySince);
            if (rejection.reason() != Reason.EARLY || waited.compareTo(earlyWait) >= 0) {
                job.rejection = rejection;
            }
        } else if (sqlState(error).matches("22P0[25]|22021|22003|PR00[45]")) {
            // These errors concern the message's own id or sequence number, so waiting does not help.
            job.rejection = RejectedException.poison(Query.describe(error));
        } else {
            LOG.log(Level.WARNING, "cannot use the database, retrying: " + error);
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
        transactions.run(database -> row.set(query.after(setup()).fetch(database)));
        return row.get();
    }

    /** Overrides the role's defaults, locally so that a pooler can be used, and names the process. */
    private String setup() {
        return "set transaction isolation level read committed read write;"
                + " set local statement_timeout = " + statementTimeoutMillis + "; set local lock_timeout = 0;"
                + " set local idle_in_transaction_session_timeout = 0;"
                + " select pg_advisory_xact_lock_shared(1886352244, " + process + ");";
    }

    /** Recognises the inbox of an earlier release, and warns once. */
    private boolean isMissing(String function, Exception error) {
        boolean isMissing = sqlState(error).equals("42883");
        if (isMissing && warned.add(function)) {
            LOG.log(Level.WARNING, "postrider." + function + " is missing: run `postrider init --inbox`");
        }
        return isMissing;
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

    private static State examine(Connection database) {
        try {
            execute(database, EXAMINE);
            return State.OPEN;
        } catch (SQLException error) {
            return sqlState(error).matches("25P01|3B001") ? State.ENDED : State.LOST;
        }
    }

    private static void execute(Connection database, String sql) throws SQLException {
        try (var statement = database.createStatement()) {
            statement.execute(sql);
        }
    }

    /** Recognises an interrupt, also if a handler or a driver has wrapped it. */
    private static void throwIfInterrupted(Throwable error) throws InterruptedException {
        if (Thread.interrupted() || causes(error).anyMatch(cause -> cause instanceof InterruptedException
                || cause instanceof ClosedByInterruptException)) {
            throw error instanceof InterruptedException own ? own
                    : (InterruptedException) new InterruptedException().initCause(error);
        }
    }

    private static String sqlState(Throwable error) {
        return causes(error).map(cause -> cause instanceof SQLException reported ? reported.getSQLState() : null)
                .filter(Objects::nonNull).findFirst().orElse("");
    }

    private static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(20);
    }
}
