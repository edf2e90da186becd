package postrider;

import java.time.Duration;
import java.util.List;
import java.util.function.BiConsumer;
import java.util.function.BooleanSupplier;

/** Runs and acknowledges the messages that a loop receives. It is thread-safe. */
final class Deliveries {
    /** How often an idle worker checks the subscription. */
    private static final Duration IDLE_WAIT = Duration.ofMillis(250);

    final Crew crew;

    private final Runner runner;
    private final Handler handler;
    private final Intake intake;
    private final Scheduler jobs;
    private final BiConsumer<Message, String> onSettled;

    Deliveries(Runner runner, Handler handler, Intake intake, Scheduler jobs, BiConsumer<Message, String> onSettled,
            BooleanSupplier isShuttingDown) {
        this.runner = runner;
        this.handler = handler;
        this.intake = intake;
        this.jobs = jobs;
        this.onSettled = onSettled;
        this.crew = new Crew("postrider-worker", this::work, jobs::stop, isShuttingDown);
    }

    /** Lets the running handlers finish, and starts no others. */
    void stop() {
        jobs.stop();
    }

    /** Leaves the queue. Call this when the workers have ended. */
    void close() {
        intake.flush();
        runner.abandon(jobs.remaining());
        intake.close();
    }

    private void work() throws InterruptedException {
        var worker = Thread.currentThread();
        while (!jobs.isStopped() && !crew.isReclaimed()) {
            var batch = take();
            if (!batch.isEmpty()) {
                Runner.Relief relief = rest -> crew.replace(worker, () -> serve(batch, rest));
                serve(batch, () -> runner.advance(batch, handler, relief));
            }
        }
    }

    private List<Job> take() throws InterruptedException {
        var batch = jobs.takeFull();
        if (!batch.isEmpty()) {
            return batch;
        }
        intake.flush(); // Unsent acknowledgements take up prefetch, which this worker now needs.
        intake.subscribeIfDue();
        return jobs.take(IDLE_WAIT);
    }

    /** Runs the steps of a batch, and ends its turn. */
    private void serve(List<Job> batch, Workers.Work steps) throws InterruptedException {
        try {
            steps.run();
        } catch (InterruptedException stop) {
            jobs.stop(); // No other worker may take the jobs that are given back.
            acknowledge(jobs.giveBack(batch));
            throw stop;
        }
        if (acknowledge(jobs.giveBack(batch))) {
            intake.noteAcknowledged();
        }
    }

    /** Returns whether RabbitMQ learns of any settled job. */
    private boolean acknowledge(List<Job> settled) {
        if (settled.isEmpty() || !settled.getFirst().subscription.acknowledge(settled)) {
            return false;
        }
        for (var job : settled) {
            Callbacks.notify(job, "onSettled", () -> onSettled.accept(job.message, job.step.outcome()));
        }
        return true;
    }
}
