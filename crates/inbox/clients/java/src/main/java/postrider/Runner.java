package postrider;

import java.io.IOException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReadWriteLock;
import java.util.concurrent.locks.ReentrantReadWriteLock;
import postrider.Result.Kind;
import postrider.Step.Action;

/**
 * Performs the steps that the policy chooses, for the messages of one queue. It is thread-safe once configured, as long
 * as each job has one caller at a time.
 */
final class Runner {
    private static final Logger LOG = System.getLogger("postrider");

    /** Publishes a message to the parking queue. */
    interface Parker {
        void park(Job job) throws IOException, TimeoutException, InterruptedException;
    }

    private record Mode(Policy policy, Store store) {}

    final Calls calls;
    final Reporter reporter;
    final Attempt attempt;
    final Deferrals deferrals;

    private final Inbox inbox;
    private final Options options;
    private final Mode parking;
    private final Mode deferring;
    /** Deliveries and retries share it. It is fair, so no handler starts while one is waiting to run alone. */
    private final ReadWriteLock gate;

    Runner(Inbox inbox, Options options, Calls calls) {
        this(inbox, options, calls, inbox.source(), new ReentrantReadWriteLock(true));
    }

    private Runner(Inbox inbox, Options options, Calls calls, String queue, ReadWriteLock gate) {
        this.inbox = inbox;
        this.options = options;
        this.calls = calls;
        this.gate = gate;
        this.reporter = new Reporter(inbox.consumer(), queue, options);
        this.attempt = new Attempt(inbox, calls, reporter);
        this.deferrals = new Deferrals(inbox, options, calls, queue);
        this.parking = new Mode(new Policy.Parking(options), new Failures(inbox, options, calls));
        this.deferring = new Mode(new Policy.Deferring(), deferrals);
    }

    /** The runner of the same processor for another queue, with a status and metrics of its own. */
    Runner forQueue(String name) {
        return new Runner(inbox, options, calls, name, gate);
    }

    /** The lock that a handler holds. */
    Lock turn(boolean alone) {
        return alone ? gate.writeLock() : gate.readLock();
    }

    /** Prepares for consuming, and throws unless the database accepts a claim. The trial claim is rolled back. */
    void check(boolean hasPartitions) throws SQLException {
        reporter.metrics();
        try {
            attempt.check(mode().store);
            if (hasPartitions) {
                deferrals.adoptPartitions();
            }
            deferrals.warnOfStranded();
        } catch (Exception error) {
            throw error instanceof SQLException own ? own : new SQLException(Query.describe(error), error);
        }
    }

    /** Like the method below, but leaves the parking to the caller. */
    void advance(List<Job> jobs, Handler handler) throws InterruptedException {
        advance(jobs, handler, null);
    }

    /**
     * Performs the first job's steps until it is done or has to pause. The others share its attempt.
     *
     * <p>A later job is stored or parked only in its own turn. It would otherwise overtake the earlier messages of its
     * aggregate, which were rolled back with it.
     *
     * <p>If a handler has failed and also interrupted its thread, this records the failure before it throws.
     */
    void advance(List<Job> jobs, Handler handler, Parker parker) throws InterruptedException {
        var job = jobs.get(0);
        job.tried = true;
        if (job.step.action() == Action.WAIT) {
            attemptInTurn(jobs, handler).forEach(it -> decide(it.job(), it.result(), System.nanoTime()));
        }
        var interrupted = jobs.stream().filter(it -> it.interrupt != null).findFirst().orElse(null);
        if (interrupted == null) {
            setAside(job, parker);
            return;
        }
        // The job gets no turn of its own, so it is stored now unless it would overtake another.
        var earlier = jobs.subList(0, jobs.indexOf(interrupted));
        if (earlier.stream().noneMatch(it -> Objects.equals(it.key, interrupted.key))) {
            setAside(interrupted, parker);
        }
        throw interrupted.interrupt;
    }

    /** Lets an idle loop notice an outage before it is given messages. */
    void probe() throws InterruptedException {
        try {
            mode().store.probe();
            reporter.databaseWorks();
        } catch (Exception error) {
            Workers.throwIfInterrupted(error);
            if (!(error instanceof Calls.Crowded)) {
                LOG.log(Level.WARNING, "cannot use the database: " + Outage.describe(error));
                reporter.health.set(reporter, "database", Outage.describe(error));
            }
        }
    }

    /** Asks the policy for the job's next step, and reports the result. */
    void decide(Job job, Result result, long nowNanos) {
        job.result = result;
        job.step = mode().policy.next(job.step, job.history, result, nowNanos);
        job.due = nowNanos + TimeUnit.MILLISECONDS.toNanos(Outage.jittered(job.step.pauseMillis()));
        reporter.report(job);
    }

    /** Gives up unfinished jobs, so that a shutdown is not counted as a crash. */
    void abandon(List<Job> jobs) {
        jobs.forEach(reporter.health::clear);
        var outer = Workers.setShutdown(() -> true);
        try {
            for (var job : jobs) {
                mode().store.cancelNote(job);
                if (job.taken != null && !job.isDone()) {
                    decide(job, new Result(Kind.INTERRUPTED), System.nanoTime());
                    decide(job, deferrals.save(job), System.nanoTime());
                }
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "the shutdown may count as an attempt: " + error);
        } finally {
            Workers.setShutdown(outer);
        }
    }

    /** The application can call {@link Processor#retryFor} after this runner was created. */
    private Mode mode() {
        return options.defers() ? deferring : parking;
    }

    private List<Progress.JobResult> attemptInTurn(List<Job> jobs, Handler handler) throws InterruptedException {
        var turn = turn(jobs.get(0).isAlone());
        turn.lockInterruptibly();
        try {
            return attempt.run(jobs, handler, mode().store);
        } finally {
            turn.unlock();
        }
    }

    private void setAside(Job job, Parker parker) throws InterruptedException {
        if (job.step.action() == Action.STORE) {
            decide(job, resultOf(() -> mode().store.save(job)), System.nanoTime());
        }
        if (job.step.action() == Action.PARK) {
            decide(job, resultOf(() -> park(job, parker)), System.nanoTime());
        }
    }

    private Result park(Job job, Parker parker) throws Exception {
        // Any other message has set the baseline with its failure, or does not need one.
        if (job.step.cause().kind() == Kind.INVALID) {
            mode().store.setBaseline(job);
        }
        if (parker == null) {
            return new Result(Kind.REJECTED);
        }
        try {
            parker.park(job);
            return new Result(Kind.PARKED);
        } catch (IOException | TimeoutException | RuntimeException error) {
            return new Result(Kind.UNPARKABLE, Outage.describe(error), error);
        }
    }

    /** Performs a step, and turns an error of the database into its result. */
    private static Result resultOf(Callable<Result> step) throws InterruptedException {
        try {
            return step.call();
        } catch (Exception error) {
            Workers.throwIfInterrupted(error);
            if (error instanceof Calls.Crowded) {
                return new Result(Kind.CROWDED, error.getMessage(), error);
            }
            boolean isLocked = Query.sqlState(error).equals("55P03") || Query.isConflict(error);
            return new Result(isLocked ? Kind.LOCKED : Kind.OUTAGE, Outage.describe(error), error);
        }
    }
}
