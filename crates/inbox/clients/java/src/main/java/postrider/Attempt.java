package postrider;

import static postrider.Workers.throwIfInterrupted;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Predicate;
import postrider.Progress.JobResult;
import postrider.Progress.Rollback;
import postrider.Result.Kind;

/**
 * Runs handlers in an inbox transaction, and says how that has ended for each message. It is thread-safe once
 * configured, as long as each job has one caller at a time.
 */
final class Attempt {
    private static final Logger LOG = System.getLogger("postrider");

    /** For how long batches take turns after one of them had a conflict. */
    private static final Duration TURNS = Duration.ofSeconds(30);

    /** The time limit of a claim that only tests whether the inbox works. */
    private static final Duration BRIEF_TRIAL = Duration.ofSeconds(3);

    private static final String CONTENDED = "another transaction holds this message or its aggregate";

    /**
     * Each crash costs all prefetched messages a delivery, and RabbitMQ 4 by default drops a message after 20. From
     * this count on, a message is stored before any handler runs for it.
     */
    private static final int WORN_DELIVERIES = 10;
    private static final String WORN = "it was delivered so often that RabbitMQ could soon drop it";

    /** These results leave no row in the inbox that would replace the note of a started attempt. */
    private static final List<Kind> UNCLAIMED =
            List.of(Kind.STALE, Kind.EARLY, Kind.MISMATCH, Kind.INVALID, Kind.CONTENDED);

    /** Whether there is one worker, as in every processor. */
    boolean isSerial = true;
    BooleanSupplier isStopping = () -> false;

    private final Inbox inbox;
    private final String queue;
    private final Options options;
    private final Calls calls;
    private final Notes notes;
    private final Reporter reporter;
    private volatile long turnsUntil = System.nanoTime();

    Attempt(Inbox inbox, String queue, Options options, Calls calls, Notes notes, Reporter reporter) {
        this.inbox = inbox;
        this.queue = queue;
        this.options = options;
        this.calls = calls;
        this.notes = notes;
        this.reporter = reporter;
    }

    /** Whether a retry must not run beside any other call for this queue, in any process. */
    boolean takesTurns() {
        return isSerial && !options.isConcurrent;
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    void check() throws Exception {
        tryClaim(options.statementTimeout());
    }

    /**
     * Returns the results of the jobs that were committed, or that of the one that has failed. A job has no result if
     * it was not reached, or was rolled back for a shutdown or for another job.
     *
     * <p>If a handler is still running at its time limit, another thread offers the results to {@code atLimit}. If that
     * accepts them, this throws {@link Crew.Replaced} when the handler returns.
     */
    List<JobResult> run(List<Job> jobs, Handler handler, Predicate<List<JobResult>> atLimit)
            throws InterruptedException {
        var first = jobs.getFirst();
        long started = System.nanoTime();
        var progress = new Progress(options);
        var isReplaced = new AtomicBoolean();
        List<JobResult> results;
        try {
            results = handle(jobs, handler, progress, late -> {
                jobs.forEach(job -> job.nanos = options.handlerTimeout.toNanos());
                isReplaced.set(atLimit.test(progress.afterTimeout(late)));
            });
        } catch (Calls.TimedOut late) {
            if (isReplaced.get()) {
                throw new Crew.Replaced();
            }
            results = progress.afterTimeout(late.getCause());
        } catch (Exception error) {
            results = List.of(new JobResult(first, beforeHandler(error)));
        }
        long nanos = (System.nanoTime() - started) / Math.max(1, progress.reached.size());
        jobs.forEach(job -> job.nanos = nanos);
        var result = results.isEmpty() ? Result.NONE : results.getFirst().result();
        if (result.kind() == Kind.CONFLICT && jobs.size() > 1) {
            split(results.getFirst().job(), result.error());
        } else if (UNCLAIMED.contains(result.kind())) {
            try {
                notes.cancelNote(first);
            } catch (Exception error) {
                return List.of(new JobResult(first, beforeHandler(error)));
            }
        }
        return results;
    }

    /** Claims, handles and commits. Throws if it has not reached a handler, was interrupted or has timed out. */
    private List<JobResult> handle(List<Job> jobs, Handler handler, Progress progress,
            Consumer<TimeoutException> onTimeout) throws Exception {
        var first = jobs.getFirst();
        var claim = claim(first);
        if (first.message.redelivered() && first.taken == null && !first.noted) {
            if (first.message.deliveryCount() >= WORN_DELIVERIES) {
                return List.of(new JobResult(first, new Result(Kind.WORN, WORN, null)));
            }
            var refusal = notes.noteStart(first, claim, first.isAlone());
            if (refusal.isPresent()) {
                return List.of(new JobResult(first, refusal.get()));
            }
        }
        // With a copy, the handler sees the same at every attempt, and cannot change what is stored.
        Handler observed = (message, connection) ->
                reporter.observe(handler, StoredProperties.copy(message), connection);
        boolean committed = false;
        try {
            boolean takesTurn = jobs.size() > 1 && turnsUntil - System.nanoTime() > 0;
            committed = transact(claim, progress, takesTurn, options.statementTimeout(), (connection, watch) -> {
                if (isStopping.getAsBoolean()) {
                    throw new Rollback(); // This worker has been waiting for a connection or a lock.
                }
                progress.claimOthers(connection, this::claim, jobs);
                progress.handleAll(connection, watch, calls, jobs, observed, isStopping,
                        () -> onTimeout.accept(watch.timeout()));
            });
        } catch (Calls.TimedOut late) {
            throw late;
        } catch (Calls.Silence | Calls.Crowded | Proof.UnknownOutcome outage) {
            if (!progress.failureOutranksOutage()) {
                throw outage;
            }
        } catch (Exception error) {
            if (progress.failure == null) {
                switch (progress.suspect) {
                    case HANDLER -> progress.commitFailed(first, error);
                    case BATCH -> {
                        throwIfInterrupted(error);
                        split(first, error);
                        return List.of();
                    }
                    default -> throw error;
                }
            }
        }
        if (progress.failure != null) {
            return blame(progress);
        }
        var results = new ArrayList<JobResult>();
        for (int i = 0; committed && i < progress.verdicts.size(); i++) {
            results.add(new JobResult(jobs.get(i), new Result(Kind.valueOf(progress.verdicts.get(i).name()))));
        }
        return results;
    }

    /** Returns the failure, unless an earlier handler of the batch may have caused it. */
    private List<JobResult> blame(Progress progress) throws InterruptedException {
        var failure = progress.failure;
        var result = failure.result();
        if (Workers.takeInterruptBeside(result.error())) {
            var interrupt = Workers.asInterrupt(result.error());
            if (isStopping.getAsBoolean()) {
                throw interrupt;
            }
            failure.job().interrupt = interrupt;
            return List.of(failure);
        }
        throwIfInterrupted(result.error());
        if (!progress.failureCounts()) {
            split(failure.job(), result.error());
            return List.of();
        }
        return List.of(failure);
    }

    /** Throws {@link RejectedException} if the message cannot be claimed. */
    private Claim claim(Job job) {
        var claim = Claim.of(inbox, job.message, new Claim.Origin(queue, takesTurns()));
        return job.taken == null ? claim : claim.forRetry(job.taken);
    }

    /** Claims a message that does not exist, and rolls that back. */
    private void tryClaim(Duration limit) throws Exception {
        var message = new Message(UUID.randomUUID().toString(), new byte[0]);
        var trial = Claim.of(inbox, message, new Claim.Origin(queue, false));
        transact(trial, new Progress(options), false, limit, (connection, watch) -> {
            throw new Rollback();
        });
    }

    /** Runs the claim and the work in a transaction. Returns whether it committed. */
    private boolean transact(Claim claim, Progress progress, boolean takesTurn, Duration statementTimeout,
            Calls.Work work) throws Exception {
        try {
            calls.transact((connection, watch) -> {
                var verdict = calls.startWithClaim(connection, watch, claim, takesTurn, statementTimeout);
                reporter.databaseWorks();
                progress.start(verdict);
                work.run(connection, watch);
            });
            return true;
        } catch (Rollback expected) {
            return false;
        }
    }

    /** Deals with an error of a batch that costs no attempt. The jobs that are marked as tried then go singly. */
    private void split(Job job, Throwable error) {
        LOG.log(Level.WARNING, "the batch with " + job + " failed, which costs no attempt: " + Query.describe(error));
        if (Query.isConflict(error)) {
            // Concurrent batches that update the same rows would deadlock again and again.
            turnsUntil = System.nanoTime() + TURNS.toNanos();
        }
    }

    /** Classifies an error of the claim. */
    private Result beforeHandler(Exception error) throws InterruptedException {
        throwIfInterrupted(error);
        if (error instanceof Calls.Crowded) {
            return new Result(Kind.CROWDED, error.getMessage(), error);
        } else if (Query.isTimeout(error) && acceptsOtherClaims()) {
            return new Result(Kind.CONTENDED, CONTENDED, null);
        } else if (error instanceof Claim.MustDefer) {
            return new Result(Kind.BEHIND);
        } else if (error instanceof RejectedException rejection) {
            var kind = switch (rejection.reason()) {
                case EARLY -> Kind.EARLY;
                case MISMATCH -> Kind.MISMATCH;
                default -> Kind.INVALID;
            };
            return new Result(kind, rejection.getMessage(), null);
        } else if (Query.isAboutTheMessage(error)) {
            return new Result(Kind.INVALID, Query.describe(error), null);
        }
        return new Result(Query.isConflict(error) ? Kind.CONFLICT : Kind.OUTAGE, Outage.describe(error), error);
    }

    /** Tells a lock on one message from a problem of the whole inbox, such as a locked table. */
    private boolean acceptsOtherClaims() throws InterruptedException {
        try {
            tryClaim(BRIEF_TRIAL);
            return true;
        } catch (Exception error) {
            throwIfInterrupted(error);
            return false;
        }
    }
}
