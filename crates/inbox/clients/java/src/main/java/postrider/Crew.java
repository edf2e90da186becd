package postrider;

import java.time.Duration;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/**
 * Workers that have the same life. Java cannot stop a thread, so a worker whose handler hangs is replaced, and nothing
 * waits for it any more. It is thread-safe.
 */
final class Crew {
    /** Ends a worker whose handler has returned after its work was taken over. The worker must change nothing. */
    static final class Replaced extends RuntimeException {
        private static final long serialVersionUID = 1;

        Replaced() {
            super(null, null, true, false);
        }
    }

    private final ClassLoader loader = Thread.currentThread().getContextClassLoader();
    private final Set<Thread> members = new HashSet<>();
    private final String name;
    private final Workers.Work life;
    private final Runnable stop;
    private final BooleanSupplier isShuttingDown;
    private int started;
    private Throwable failure;
    private volatile boolean isReclaimed;

    /** An exception in a worker calls {@code stop}, which must make the lives of the others end. */
    Crew(String name, Workers.Work life, Runnable stop, BooleanSupplier isShuttingDown) {
        this.name = name;
        this.life = life;
        this.stop = stop;
        this.isShuttingDown = isShuttingDown;
    }

    synchronized void start(int count) {
        for (int i = 0; i < count; i++) {
            startWorker(life);
        }
    }

    /**
     * Makes this thread the only worker, runs {@code enlisted}, and then the life. After a timeout, the thread takes
     * its place back as soon as the handler returns.
     */
    void workHere(Runnable enlisted) throws InterruptedException {
        var outer = Workers.setShutdown(isShuttingDown);
        try {
            reclaim();
            enlisted.run();
            while (!liveUntilReplaced()) {
                reclaim();
            }
        } finally {
            Workers.setShutdown(outer);
            leave();
        }
    }

    /** Whether the life of a replacement must end, because the thread of {@link #workHere} is back. */
    boolean isReclaimed() {
        return isReclaimed;
    }

    /** Starts a worker in place of another. It runs {@code first} before the ordinary life. */
    synchronized void replace(Thread stuck, Workers.Work first) {
        startWorker(() -> {
            first.run();
            life.run();
        });
        members.remove(stuck);
    }

    /** Interrupts the workers, and makes that mean a shutdown. */
    synchronized void cancel() {
        members.forEach(Workers::cancel);
    }

    /** Waits until no worker other than this thread is left, or until the time has passed. */
    synchronized void join(Duration limit) throws InterruptedException {
        long left = TimeUnit.NANOSECONDS.convert(limit);
        while (left > 0 && (isReclaimed || members.stream().anyMatch(it -> it != Thread.currentThread()))) {
            long before = System.nanoTime();
            TimeUnit.NANOSECONDS.timedWait(this, left);
            left -= System.nanoTime() - before;
        }
    }

    /** The first exception that has ended a worker, or null. */
    synchronized Throwable failure() {
        return failure;
    }

    synchronized void throwFailure() throws InterruptedException {
        if (failure instanceof InterruptedException interrupt) {
            throw interrupt;
        } else if (failure != null) {
            throw new IllegalStateException("a worker failed", failure);
        }
    }

    private boolean liveUntilReplaced() throws InterruptedException {
        try {
            life.run();
            return true;
        } catch (Replaced replaced) {
            return false;
        }
    }

    private synchronized void reclaim() throws InterruptedException {
        isReclaimed = true;
        try {
            while (!members.isEmpty()) {
                wait();
            }
            members.add(Thread.currentThread());
        } finally {
            isReclaimed = false;
        }
    }

    private void startWorker(Workers.Work work) {
        var thread = Workers.create(name + "-" + ++started, () -> {
            Workers.setShutdown(isShuttingDown);
            try {
                work.run();
            } catch (Replaced replaced) {
                // Another worker has its place.
            } catch (InterruptedException | RuntimeException | Error error) {
                fail(error);
                stop.run();
            } finally {
                leave();
            }
        });
        thread.setContextClassLoader(loader); // A replacement would inherit that of a background thread.
        thread.start();
        members.add(thread);
    }

    private synchronized void fail(Throwable error) {
        failure = failure != null ? failure : error;
    }

    private synchronized void leave() {
        members.remove(Thread.currentThread());
        notifyAll();
    }
}
