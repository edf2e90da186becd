package postrider;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;

/** Threads that work beside the calling one, and do not outlive its work. */
final class Workers {
    /** The life of a thread. */
    interface Work {
        void run() throws InterruptedException;
    }

    private Workers() {}

    /**
     * Runs {@code own} on this thread and {@code work} on {@code count} new ones, and returns when all have ended. An
     * exception in one of them calls {@code stop}, and is thrown here.
     */
    static void runBeside(Work own, String name, int count, Work work, Runnable stop) throws InterruptedException {
        var failure = new AtomicReference<Throwable>();
        var others = new ArrayList<Thread>();
        for (int number = 1; number <= count; number++) {
            others.add(new Thread(() -> {
                try {
                    work.run();
                } catch (InterruptedException | RuntimeException | Error error) {
                    failure.compareAndSet(null, error);
                    stop.run();
                }
            }, name + "-" + number));
        }
        others.forEach(Thread::start);
        try {
            own.run();
            join(others);
        } finally {
            stop.run();
            others.forEach(Thread::interrupt);
            join(others);
        }
        if (failure.get() instanceof InterruptedException interrupt) {
            throw interrupt;
        } else if (failure.get() != null) {
            throw new IllegalStateException("a worker failed", failure.get());
        }
    }

    private static void join(List<Thread> threads) throws InterruptedException {
        for (var thread : threads) {
            thread.join();
        }
    }
}
