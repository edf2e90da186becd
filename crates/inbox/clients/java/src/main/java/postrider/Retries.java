package postrider;

import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Runs the deferred messages that are due, on workers of its own. It is thread-safe. */
final class Retries {
    private static final long POLL_MILLIS = 1000;

    final Crew crew;

    private final Runner runner;
    private final Handler handler;
    private final Outage outage = new Outage("cannot look for deferred messages");
    private final CountDownLatch stopping = new CountDownLatch(1);
    /** When one of the idle workers next looks for a due message. */
    private long nextPoll = System.nanoTime();

    /** A worker runs {@code whenIdle} after it has found nothing due, and {@code onFailure} if an error ends it. */
    Retries(Runner runner, Handler handler, Runnable whenIdle, Runnable onFailure) {
        this.runner = runner;
        this.handler = handler;
        this.crew = new Crew("postrider-retry-worker", () -> work(whenIdle), onFailure, this::isStopped);
    }

    /** Lets the running handlers finish, and starts no others. */
    synchronized void stop() {
        stopping.countDown();
        notifyAll();
    }

    boolean isStopped() {
        return stopping.getCount() == 0;
    }

    /** Runs retries until none is due or the database is unusable, and returns their number. */
    int runDue() throws InterruptedException {
        int count = 0;
        for (var verdict = ""; !verdict.equals("idle");) {
            verdict = step(verdict.equals("alone"));
            if (verdict.equals("retry")) {
                count++;
            }
        }
        return count;
    }

    /** The life of a worker. The idle ones together look for a due message once a second. */
    private void work(Runnable whenIdle) throws InterruptedException {
        while (awaitPoll()) {
            if (runDue() == 0 && !isStopped()) {
                whenIdle.run();
            }
        }
    }

    /** Calls inbox_take, runs the message if it returns one, and returns its verdict. */
    private String step(boolean alone) throws InterruptedException {
        var pass = runner.gate.enter(alone);
        try {
            var take = take(alone);
            if (take.job() != null) {
                if (alone) {
                    take.job().pass = pass;
                } else {
                    pass.release(); // Conflicts can make the message run alone later.
                    pollAfter(0); // There may be work for another worker too.
                }
                retry(take.job(), () -> {});
            }
            return take.verdict();
        } finally {
            pass.release();
        }
    }

    private Deferrals.Take take(boolean alone) throws InterruptedException {
        try {
            if (!isStopped()) {
                var take = runner.deferrals.take(alone);
                runner.reporter.health.clear(runner.deferrals);
                outage.reset();
                return take;
            }
        } catch (Exception error) {
            Workers.throwIfInterrupted(error);
            if (!(error instanceof Calls.Crowded)) {
                runner.reporter.health.set(runner.deferrals, "database", Outage.describe(error));
                pollAfter(Math.max(POLL_MILLIS, outage.delayAfter(error)));
            }
        }
        return new Deferrals.Take("idle", null);
    }

    /** Keeps trying through an outage, because an attempt that is never settled looks like a crash. */
    private void retry(Job job, Workers.Work first) throws InterruptedException {
        var worker = Thread.currentThread();
        boolean isReplaced = false;
        try {
            first.run();
            while (!job.isDone() && !stopping.await(job.due - System.nanoTime(), TimeUnit.NANOSECONDS)) {
                runner.advance(List.of(job), handler, rest -> crew.replace(worker, () -> retry(job, rest)));
            }
        } catch (Crew.Replaced replaced) {
            isReplaced = true;
            throw replaced;
        } finally {
            if (!isReplaced) {
                runner.abandon(List.of(job));
            }
        }
    }

    private synchronized boolean awaitPoll() throws InterruptedException {
        while (!isStopped()) {
            long wait = nextPoll - System.nanoTime();
            if (wait <= 0) {
                nextPoll = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(POLL_MILLIS);
                return true;
            }
            TimeUnit.NANOSECONDS.timedWait(this, wait);
        }
        return false;
    }

    private synchronized void pollAfter(long millis) {
        nextPoll = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(millis);
        notify();
    }
}
