package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.nio.channels.ClosedByInterruptException;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.HexFormat;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReadWriteLock;
import java.util.concurrent.locks.ReentrantReadWriteLock;
import java.util.function.BooleanSupplier;
import postrider.Deferrals.Failure;
import postrider.Metrics.Counter;
import postrider.Progress.Rollback;
import postrider.Progress.State;
import postrider.RejectedException.Reason;

/**
 * Runs handlers in inbox transactions, and decides what becomes of each message of one queue. It is thread-safe once
 * configured, as long as each job has one caller at a time.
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

    private static final String ENDED =
            "the handler committed or rolled back, and may have written outside the transaction: ";

    final Database database;
    final Deferrals deferrals;
    final Health health = new Health();
    /** Whether the loop has several workers. */
    boolean concurrent;
    BooleanSupplier isStopping = () -> false;

    /** Whether the inbox is too old for other isolation levels. */
    private volatile boolean readCommitted;
    private volatile long turnsUntil = System.nanoTime();
    private volatile Metrics metrics;

    private final Inbox inbox;
    private final Options options;
    private final String queue;
    private final Saver saver;
    /** Deliveries and retries share it. It is fair, so no handler starts while one is waiting to run alone. */
    private final ReadWriteLock handlers;

    Attempts(Inbox inbox, Options options, Database database) {
        this(inbox, options, database, inbox.source(), new ReentrantReadWriteLock(true));
    }

    private Attempts(Inbox inbox, Options options, Database database, String queue, ReadWriteLock handlers) {
        this.inbox = inbox;
        this.options = options;
        this.database = database;
        this.queue = queue;
        this.handlers = handlers;
        this.deferrals = new Deferrals(inbox, options, database, queue);
        this.saver = new Saver(deferrals, health, this::metrics);
    }

    /** The attempts of the same processor for another queue, with a status and metrics of their own. */
    Attempts forQueue(String name) {
        return new Attempts(inbox, options, database, name, handlers);
    }

    /** Creates the metrics on first use, because the application may register its SDK after it has built this. */
    Metrics metrics() {
        if (metrics == null) {
            synchronized (this) {
                metrics = metrics != null ? metrics : Metrics.of(inbox.consumer(), queue);
            }
        }
        return metrics;
    }

    /** The lock that a handler holds while messages are deferred. */
    Lock turn(boolean alone) {
        return alone ? handlers.writeLock() : handlers.readLock();
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    void check() throws SQLException {
        metrics();
        var trial = Claim.of(inbox, new Message(UUID.randomUUID().toString(), new byte[0]), options.defers());
        try {
            transact(trial, new Progress(), false, connection -> {
                throw new Rollback();
            });
            if (options.defers()) {
                deferrals.check();
            }
        } catch (Exception error) {
            throw error instanceof SQLException own ? own : new SQLException(Query.describe(error), error);
        }
    }

    /**
     * Makes one attempt. A job is left settled, with a rejection, or with the time of its next try. Jobs of a batch can
     * also be left unchanged.
     */
    void run(List<Job> jobs, Handler handler) throws InterruptedException {
        var first = jobs.get(0);
        first.tried = true;
        var heartbeats = database.startHeartbeats();
        try {
            if (!options.defers()) {
                attempt(jobs, handler);
            } else if (first.unsaved == null) {
                var turn = turn(first.alone);
                turn.lockInterruptibly();
                try {
                    attempt(jobs, handler);
                } finally {
                    turn.unlock();
                }
            }
            // A later job of a batch is stored when its own turn comes. Otherwise the messages before it, which were
            // rolled back with it, would be stored behind it.
            if (first.unsaved != null) {
                save(first);
            }
        } finally {
            heartbeats.cancel(false);
        }
    }

    /** Makes the later messages of a rejected job's aggregate wait for it. Returns false in an outage. */
    boolean prepareRejection(Job job) throws InterruptedException {
        try {
            setBaseline(job);
            health.clear(this);
            return true;
        } catch (Exception error) {
            throwIfInterrupted(error);
            afterOutage(job, error);
            return false;
        }
    }

    /** Keeps a shutdown from being counted as a crash. */
    void abandon(List<Job> jobs) {
        jobs.forEach(health::clear);
        try {
            for (var job : jobs) {
                cancelNote(job);
                if (job.taken != null && !job.isSettled()) {
                    deferrals.settle(job.taken, Objects.requireNonNullElse(job.unsaved, Failure.NONE));
                }
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "the shutdown may count as an attempt: " + error);
        }
    }

    private void attempt(List<Job> jobs, Handler handler) throws InterruptedException {
        var first = jobs.get(0);
        long started = System.nanoTime();
        Job failed = null;
        try {
            var claim = claim(first);
            if (!first.message.redelivered() || first.taken != null || first.noted || noteStart(first, claim)) {
                failed = handle(jobs, claim, handler);
            }
            first.outages = 0;
        } catch (Exception error) {
            throwIfInterrupted(error);
            afterError(jobs, error);
        }
        long nanos = (System.nanoTime() - started) / jobs.stream().filter(job -> job.tried).count();
        for (var job : jobs) {
            job.nanos = nanos;
            if (job.taken != null && job.outcome != null) {
                job.unsaved = Failure.NONE;
            }
            if (job.unsaved != null) {
                job.alone = false;
                job.due = System.nanoTime();
            } else if (job.outcome != null || job.rejection != null || job == failed) {
                report(job);
            }
        }
    }

    private void save(Job job) throws InterruptedException {
        try {
            if (saver.save(job)) {
                report(job);
            }
            health.clear(this);
        } catch (Exception error) {
            throwIfInterrupted(error);
            afterOutage(job, error);
        }
    }

    private Claim claim(Job job) {
        var claim = Claim.of(inbox, job.message, options.defers());
        return job.taken == null ? claim : claim.forRetry(job.taken);
    }

    /** Whether other handlers may be running in this process. */
    private boolean isConcurrent() {
        return concurrent || options.defers();
    }

    /** Calls the application's handler, with its span, its metrics and the ids that its events refer to. */
    private void invoke(Handler handler, Message message, Connection connection) throws Exception {
        // With a copy, the handler sees the same at every attempt, and cannot change what is stored.
        var given = options.defers() ? StoredProperties.copy(message) : message;
        metrics().handlerStarted();
        long started = System.nanoTime();
        var outer = Cause.enter(given);
        try {
            Tracing.handle(inbox.consumer(), queue, handler, given, connection);
        } finally {
            Cause.restore(outer);
            metrics().handlerEnded(System.nanoTime() - started);
        }
    }

    /** Claims a message in a new transaction and runs the work. Returns whether it committed. */
    private boolean transact(Claim claim, Progress progress, boolean takeTurn, Transactions.Work work)
            throws Exception {
        boolean wasReadCommitted = readCommitted;
        var setup = database.setup(wasReadCommitted) + (takeTurn ? batchLock() : "") + Progress.GUARD;
        try {
            database.transactions.run(connection -> {
                var verdict = claim.query().after(setup).fetch(connection)[0];
                health.clear(this);
                // An implementation of Transactions may repeat the transaction by itself.
                progress.verdicts.clear();
                progress.failure = null;
                progress.verdicts.add(Verdict.parse(verdict));
                work.run(connection);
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
        database.warnOnce("handlers run in READ COMMITTED instead of the configured isolation level, because the inbox"
                + " is too old: run `postrider init --inbox` and restart the consumer");
        return transact(claim, progress, takeTurn, work);
    }

    /** Claims, handles and commits. Returns the job whose failure was counted, if any. */
    private Job handle(List<Job> jobs, Claim claim, Handler handler) throws Exception {
        var progress = new Progress();
        boolean committed = false;
        try {
            committed = transact(claim, progress, jobs.size() > 1 && turnsUntil - System.nanoTime() > 0, it -> {
                if (isConcurrent() && isStopping.getAsBoolean()) {
                    throw new Rollback(); // This worker has been waiting for a connection or a lock.
                }
                progress.handleAll(it, database.transactions, this::claim, jobs,
                        (message, connection) -> invoke(handler, message, connection), isStopping);
            });
        } catch (Exception error) {
            if (progress.failure == null) {
                if (jobs.size() > 1 && jobs.get(1).tried) {
                    throwIfInterrupted(error);
                    split(jobs.get(0), error);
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
            return afterFailure(jobs, progress);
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
    private Job afterFailure(List<Job> jobs, Progress progress) throws Exception {
        var job = jobs.get(progress.verdicts.size() - 1);
        var cause = progress.failure;
        var state = progress.state;
        throwIfInterrupted(cause);
        job.error = cause;
        var text = (state == State.ENDED ? ENDED : "") + Query.describe(cause);
        if (state == State.LOST && !job.lost) {
            // This is probably an outage. The handler is blamed if it recurs while the database works.
            LOG.log(Level.WARNING, job + ": lost the database connection, retrying: " + text, cause);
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
                split(job, cause);
                return null;
            }
        }
        // Another attempt could repeat what the handler wrote outside the transaction.
        var reason = state == State.ENDED ? Reason.POISON
                : cause instanceof RejectedException own ? own.reason() : Reason.EXHAUSTED;
        boolean isFinal = reason == Reason.POISON || reason == Reason.MISMATCH;
        if (Query.sqlState(cause).equals("23505")) {
            metrics().count(Counter.UNIQUE_VIOLATIONS);
        }
        if (options.defers()) {
            if (state == State.LOST && !isFinal) {
                database.call(new Query("select 1")); // If this throws, an outage is to blame after all.
            }
            LOG.log(Level.WARNING, job + " failed: " + text, cause);
            job.unsaved = new Failure(isFinal ? "poison" : "failed", text);
            return job;
        }
        if (isFinal) {
            job.rejection = new RejectedException(reason, text, cause, 1, Instant.now());
        }
        setBaseline(firstOfAggregate(jobs, progress.verdicts, job));
        var row = database.call(new Query("select attempts, extract(epoch from first_failed_at)::bigint"
                + " from postrider.inbox_record_failure(?, ?, ?, source => ?)",
                inbox.consumer(), job.message.id(), text, inbox.source()));
        job.noted = false;
        if (row[0] == null) { // Another copy was completed in the meantime.
            job.outcome = job.rejection == null ? Verdict.DUPLICATE : null;
        } else if (job.rejection != null || Integer.parseInt(row[0]) >= options.attempts) {
            job.rejection = rejection(reason, text, cause, row);
        } else {
            LOG.log(Level.WARNING, job + ": failure " + row[0] + ": " + text, cause);
            job.retryAfter(Integer.parseInt(row[0]), 30_000);
        }
        return job;
    }

    /** The batch's earlier messages were rolled back with the job, and a baseline must not make them stale. */
    private static Job firstOfAggregate(List<Job> jobs, List<Verdict> verdicts, Job job) {
        for (int i = 0; jobs.get(i) != job; i++) {
            var earlier = jobs.get(i);
            if (verdicts.get(i) == Verdict.PROCESS && earlier.message.headers().get("aggregate_seq") != null
                    && Objects.equals(earlier.message.aggregate(), job.message.aggregate())) {
                return earlier;
            }
        }
        return job;
    }

    private void afterConflict(List<Job> jobs, Job job, Throwable error) {
        job.conflicts++;
        job.alone |= job.conflicts >= CONFLICTS_BEFORE_ALONE;
        job.due = System.nanoTime() + Outage.backoffMillis(job.conflicts, 5000) * 1_000_000 / 10;
        if (jobs.size() > 1) {
            split(job, error);
        }
    }

    /** Deals with an error of a batch that costs no attempt. The jobs that it reached are now marked as tried. */
    private void split(Job job, Throwable error) {
        LOG.log(Level.WARNING, "the batch with " + job + " failed, so its messages are handled singly: " + error);
        if (Query.isConflict(error)) {
            // Concurrent batches that update the same rows would deadlock again and again.
            turnsUntil = System.nanoTime() + TURNS.toNanos();
        }
    }

    /** Deals with an error that did not come from the handler. */
    private void afterError(List<Job> jobs, Exception error) {
        var job = jobs.get(0);
        job.error = error;
        if (error instanceof Claim.MustDefer) {
            job.unsaved = Failure.NONE;
        } else if (error instanceof RejectedException rejection) {
            afterRejection(job, rejection);
        } else if (Query.sqlState(error).matches("22P0[25]|22021|22003|PR00[45]")) {
            // These errors concern the message's own id or sequence number, so waiting does not help.
            afterRejection(job, RejectedException.poison(Query.describe(error)));
        } else if (Query.isConflict(error)) {
            afterConflict(jobs, job, error);
        } else {
            afterOutage(job, error);
        }
    }

    /** Deals with a message that cannot be claimed, for now or for ever. */
    private void afterRejection(Job job, RejectedException rejection) {
        var reason = rejection.reason();
        if (reason != Reason.POISON) {
            metrics().count(reason == Reason.EARLY ? Counter.EARLY : Counter.MISMATCHES);
        }
        if (options.defers()) {
            // inbox_settle finds a mismatch by itself.
            boolean isKnown = job.taken != null && reason == Reason.MISMATCH;
            job.unsaved = new Failure(isKnown ? null : reason.toString(), rejection.getMessage());
            return;
        }
        job.earlySince = Objects.requireNonNullElse(job.earlySince, System.nanoTime());
        var waited = Duration.ofNanos(System.nanoTime() - job.earlySince);
        if (reason != Reason.EARLY || waited.compareTo(options.earlyWait) >= 0) {
            job.rejection = rejection;
        } else {
            job.retryAfter(1, 100);
        }
    }

    private void afterOutage(Job job, Exception error) {
        Outage.log(job + ": cannot use the database", error);
        health.set(this, "database", Outage.describe(error));
        job.unreachable = true;
        job.lost = false;
        job.retryAfter(++job.outages, 5000);
    }

    /** Makes the message the next one of its aggregate, unless the aggregate has a baseline. */
    private void setBaseline(Job job) throws Exception {
        var seq = job.hasBaseline || inbox.startAtOne() ? null : Claim.validSeq(inbox, job.message);
        if (seq == null) {
            return;
        }
        try {
            database.call(new Query("select postrider.inbox_set_baseline(?, ?, ?, ?, ?)", inbox.consumer(),
                    job.message.hasValidId() ? job.message.id() : null, job.message.aggregate(), seq, inbox.source()));
        } catch (Exception error) {
            if (!Query.isUnrepresentable(error) && !database.isMissing("inbox_set_baseline", error)) {
                throw error;
            }
        }
        job.hasBaseline = true;
    }

    /** Makes the attempt count even if the process dies. Returns whether the handler may run now. */
    private boolean noteStart(Job job, Claim claim) throws Exception {
        setBaseline(job);
        var function = options.defers() ? "inbox_start_in_order" : "inbox_start_attempt";
        String[] row;
        try {
            row = database.call(new Query("select attempts, extract(epoch from first_failed_at)::bigint, last_error,"
                    + " verdict from postrider." + function + "(?, ?, ?, ?, ?)", inbox.consumer(), claim.id(),
                    options.defers() ? claim.aggregate() : options.attempts, job.alone || !isConcurrent(),
                    inbox.source()));
        } catch (Exception error) {
            if (!options.defers() && database.isMissing(function, error)) {
                return true;
            }
            throw error;
        }
        if (row[3].equals("defer")) {
            job.unsaved = Failure.NONE;
        } else if (row[3].equals("exhausted") && options.defers()) {
            job.unsaved = new Failure("crashed", row[2]);
        } else if (row[3].equals("exhausted")) {
            job.rejection = rejection(Reason.EXHAUSTED, row[2], null, row);
        }
        job.alone |= row[3].equals("alone");
        job.noted = row[3].equals("start");
        return job.noted;
    }

    private void cancelNote(Job job) throws Exception {
        if (job.noted) {
            var sql = "select postrider.inbox_cancel_attempt(?, ?, ?)";
            database.call(new Query(sql, inbox.consumer(), job.message.id(), inbox.source()));
            job.noted = false;
        }
    }

    /** Waits for the other batches of this consumer that have taken this lock, in any process. */
    private String batchLock() {
        var name = HexFormat.of().formatHex(inbox.consumer().getBytes(StandardCharsets.UTF_8));
        return "select pg_advisory_xact_lock(1886352245, hashtext('" + name + "'));";
    }

    private void report(Job job) {
        switch (job.result()) {
            case "process" -> metrics().count(Counter.HANDLED);
            case "duplicate" -> metrics().count(Counter.DUPLICATES);
            case "retry" -> metrics().count(Counter.RETRIES);
            case "stopped" -> metrics().count(Counter.STOPPED);
            case "stale" -> {
                metrics().count(Counter.STALE);
                LOG.log(Level.WARNING, job + " is stale and was not handled, because its aggregate is already past"
                        + " number " + job.message.headers().get("aggregate_seq"));
            }
            default -> { }
        }
        if (job.rejection != null) {
            job.alone = false;
            job.due = job.received;
        }
        try {
            options.listener.onOutcome(job.message, job.result(), Duration.ofNanos(job.nanos));
        } catch (RuntimeException error) {
            LOG.log(Level.WARNING, job + ": the outcome listener failed", error);
        }
    }

    /** The row starts with the number of attempts and the time of the first failure. */
    private static RejectedException rejection(Reason reason, String text, Throwable cause, String[] row) {
        var since = Instant.ofEpochSecond(Long.parseLong(row[1]));
        return new RejectedException(reason, text, cause, Integer.parseInt(row[0]), since);
    }

    /** Recognises an interrupt, also if a handler or a driver has wrapped it. */
    static void throwIfInterrupted(Throwable error) throws InterruptedException {
        if (Thread.interrupted() || Query.causes(error).anyMatch(cause -> cause instanceof InterruptedException
                || cause instanceof ClosedByInterruptException)) {
            throw error instanceof InterruptedException own ? own
                    : (InterruptedException) new InterruptedException().initCause(error);
        }
    }
}
