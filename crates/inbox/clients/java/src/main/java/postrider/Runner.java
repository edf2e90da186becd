package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import postrider.Progress.JobResult;
import postrider.Result.Kind;
import postrider.Step.Action;

/**
 * Performs the steps that the policy chooses, for the messages of one queue. It is thread-safe once configured, as long
 * as each job has one caller at a time.
 */
final class Runner {
    private static final Logger LOG = System.getLogger("postrider");

    final Calls calls;
    final Reporter reporter;
    final Attempt attempt;
    final Deferrals deferrals;
    /** Deliveries and retries share it. */
    final Gate gate;

    private final Inbox inbox;
    private final Options options;
    private final Policy policy;
    private final Notes notes;

    /** Replaces a worker whose handler hangs. Another thread calls it, and it must not wait. */
    interface Relief {
        /** The new worker must run {@code rest} in place of the call of {@code advance}, and then go on as usual. */
        void takeOver(Workers.Work rest);
    }

    Runner(Inbox inbox, Options options, Calls calls) {
        this(inbox, options, calls, inbox.source(), new Gate());
    }

    private Runner(Inbox inbox, Options options, Calls calls, String queue, Gate gate) {
        this.inbox = inbox;
        this.options = options;
        this.calls = calls;
        this.gate = gate;
        this.reporter = new Reporter(inbox.consumer(), queue, options);
        this.notes = new Notes(inbox, calls);
        this.attempt = new Attempt(inbox, queue, options, calls, notes, reporter);
        this.deferrals = new Deferrals(inbox, options, calls, queue);
        this.policy = new Policy(options);
    }

    /** The runner of the same processor for another queue, with a status and metrics of its own. */
    Runner forQueue(String name) {
        return new Runner(inbox, options, calls, name, gate);
    }

    /** Prepares for consuming, and throws unless the database accepts a claim. The trial claim is rolled back. */
    void check(boolean hasPartitions) throws SQLException {
        reporter.metrics();
        try {
            attempt.check();
            if (hasPartitions) {
                deferrals.adoptPartitions();
            }
            deferrals.warnOfStranded();
        } catch (Exception error) {
            throw error instanceof SQLException own ? own : new SQLException(Query.describe(error), error);
        }
    }

    /** Like the next method, on a thread that cannot be replaced. A timeout is recorded when the handler returns. */
    void advance(List<Job> jobs, Handler handler) throws InterruptedException {
        advance(jobs, handler, null);
    }

    /**
     * Performs the first job's steps until it is done or has to pause. The others share its attempt.
     *
     * <p>A later job is stored only in its own turn. It would otherwise overtake the earlier messages of its
     * aggregate, which were rolled back with it.
     *
     * <p>If a handler has failed and also interrupted its thread, this records the failure before it throws.
     *
     * @throws Crew.Replaced if a handler has timed out, and the relief has taken over
     */
    void advance(List<Job> jobs, Handler handler, Relief relief) throws InterruptedException {
        var job = jobs.getFirst();
        conclude(jobs, job.step.action() == Action.WAIT ? attemptInTurn(jobs, handler, relief) : List.of());
    }

    /** Records the results of an attempt, and stores the first job if that is its next step. */
    private void conclude(List<Job> jobs, List<JobResult> results) throws InterruptedException {
        for (var ended : results) {
            ended.job().tried = true;
            ended.job().history.inPlace = staysInPlace(ended.job());
            decide(ended.job(), ended.result());
        }
        for (var job : jobs) {
            if (job.interrupt != null) {
                // The job gets no turn of its own, so it is stored now unless it would overtake another.
                if (jobs.subList(0, jobs.indexOf(job)).stream().noneMatch(it -> Objects.equals(it.key, job.key))) {
                    store(job);
                }
                throw job.interrupt;
            }
        }
        store(jobs.getFirst());
    }

    /** Asks the policy for the job's next step, and reports the result. */
    void decide(Job job, Result result) {
        job.result = result;
        job.step = policy.next(job.step, job.history, result);
        job.due = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(Outage.jittered(job.step.pauseMillis()));
        reporter.report(job);
    }

    /** Gives up unfinished jobs, so that a shutdown is not counted as a crash. */
    void abandon(List<Job> jobs) {
        jobs.forEach(reporter.health::clear);
        var outer = Workers.setShutdown(() -> true);
        try {
            for (var job : jobs) {
                notes.cancelNote(job);
                if (job.taken != null && !job.isDone()) {
                    decide(job, new Result(Kind.INTERRUPTED));
                    decide(job, deferrals.save(job, attempt.takesTurns()));
                }
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "the shutdown may count as an attempt: " + error);
        } finally {
            Workers.setShutdown(outer);
        }
    }

    /** After an interrupt, this process makes no further attempt. */
    private boolean staysInPlace(Job job) {
        return attempt.isSerial && job.taken == null && job.message.aggregate() == null && job.interrupt == null;
    }

    private List<JobResult> attemptInTurn(List<Job> jobs, Handler handler, Relief relief) throws InterruptedException {
        var first = jobs.getFirst();
        var pass = first.pass != null && first.pass.isHeld() ? first.pass : gate.enter(first.isAlone());
        try {
            return attempt.run(jobs, handler, results -> {
                pass.release();
                if (relief != null) {
                    relief.takeOver(() -> conclude(jobs, results));
                }
                return relief != null;
            });
        } finally {
            if (pass != first.pass) {
                pass.release();
            }
        }
    }

    private void store(Job job) throws InterruptedException {
        if (job.step.action() == Action.STORE) {
            decide(job, save(job));
        }
    }

    /** Performs the step of storing, and turns an error of the database into its result. */
    private Result save(Job job) throws InterruptedException {
        try {
            return deferrals.save(job, attempt.takesTurns());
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
