package postrider;

import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Runs the deferred messages that are due. It is thread-safe. */
final class Retries {
    private static final long POLL_MILLIS = 1000;

    private final Runner runner;
    private final Outage outage = new Outage("cannot look for deferred messages");
    private final CountDownLatch stopping = new CountDownLatch(1);
    /** When one of the idle workers next looks for a due message. */
    private long nextPoll = System.nanoTime();

    Retries(Runner runner) {
        this.runner = runner;
    }

    /** The life of one of a loop's retry workers. The idle ones together look for a due message once a second. */
    void work(Handler handler, int workers) throws InterruptedException {
        while (awaitPoll()) {
            if (runDue(handler) == 0 && runner.calls.transactions instanceof Pool pool) {
                pool.shrinkTo(workers + 1); // This leaves one for each ordinary worker, and one for the next poll.
            }
        }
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
    int runDue(Handler handler) throws InterruptedException {
        int count = 0;
        for (var verdict = ""; !verdict.equals("idle");) {
            verdict = step(handler, verdict.equals("alone"));
            if (verdict.equals("retry")) {
                count++;
            } else if (verdict.equals("slow")) {
                runner.calls.watchdog.heartbeats.terminate();
            }
        }
        return count;
    }

    /** Calls inbox_take, runs the message if it returns one, and returns its verdict. */
    private String step(Handler handler, boolean alone) throws InterruptedException {
        var turn = runner.turn(alone);
        turn.lockInterruptibly();
        Deferrals.Take take;
        try {
            take = take(alone);
            if (take.job() != null && alone) {
                retry(take.job(), handler);
            }
        } finally {
            turn.unlock();
        }
        // Conflicts can make a message run alone later, and a shared lock cannot be upgraded.
        if (take.job() != null && !alone) {
            pollAfter(0); // There may be work for another worker too.
            retry(take.job(), handler);
        }
        return take.verdict();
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
    private void retry(Job job, Handler handler) throws InterruptedException {
        try {
            while (!job.isDone() && !stopping.await(job.due - System.nanoTime(), TimeUnit.NANOSECONDS)) {
                runner.advance(List.of(job), handler);
            }
        } finally {
            runner.abandon(List.of(job));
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
