package postrider;

import java.nio.channels.ClosedByInterruptException;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.function.BooleanSupplier;

/**
 * The threads that the library starts for its handlers. On them, an interrupt that stops the loop can be told from one
 * that a handler has caused. On a thread of the application, every interrupt is a request to stop.
 */
final class Workers {
    private static final ThreadLocal<BooleanSupplier> SHUTDOWN = new ThreadLocal<>();

    /** The life of a thread. */
    interface Work {
        void run() throws InterruptedException;
    }

    /** The application can interrupt it only during a handler, and that does not outlast the handler. */
    private static final class Worker extends Thread {
        private final Object lock = new Object();
        private volatile boolean isCancelled;
        private boolean inHandler;

        Worker(Runnable life, String name) {
            super(life, name);
        }

        @Override
        public void interrupt() {
            synchronized (lock) {
                if (inHandler) {
                    super.interrupt();
                }
            }
        }

        void wake() {
            super.interrupt();
        }
    }

    private Workers() {}

    /** The thread is a daemon, so that a handler that hangs does not keep the process alive. */
    static Thread create(String name, Runnable life) {
        var worker = new Worker(life, name);
        worker.setDaemon(true);
        return worker;
    }

    /** Asks a worker to stop. It has no effect on a thread of the application. */
    static void cancel(Thread thread) {
        if (thread instanceof Worker worker) {
            worker.isCancelled = true;
            worker.wake();
        }
    }

    /** Interrupts a thread, even if it is a worker outside a handler. */
    static void interrupt(Thread thread) {
        if (thread instanceof Worker worker) {
            worker.wake();
        } else {
            thread.interrupt();
        }
    }

    static boolean isWorker() {
        return Thread.currentThread() instanceof Worker;
    }

    /** Whether this thread was asked to stop. */
    static boolean isCancelled() {
        return isCancelled(Thread.currentThread());
    }

    /** Says when this thread is shutting down. Returns the value to restore. */
    static BooleanSupplier setShutdown(BooleanSupplier isShuttingDown) {
        var outer = SHUTDOWN.get();
        SHUTDOWN.set(isShuttingDown);
        return outer;
    }

    /** Lets another thread find out whether this one is shutting down, or was asked to stop. */
    static BooleanSupplier shutdownSignal() {
        var thread = Thread.currentThread();
        var shutdown = SHUTDOWN.get();
        return () -> isCancelled(thread) || shutdown != null && shutdown.getAsBoolean();
    }

    /** Marks the start or the end of a handler on this thread. */
    static void setInHandler(boolean inHandler) {
        if (Thread.currentThread() instanceof Worker worker) {
            synchronized (worker.lock) {
                worker.inHandler = inHandler;
                if (!worker.isCancelled) {
                    Thread.interrupted();
                }
            }
        }
    }

    /** Throws if this thread was asked to stop, which then explains the error. */
    static void throwIfInterrupted(Throwable error) throws InterruptedException {
        boolean wasFlagged = Thread.interrupted();
        if (isWorker() ? isCancelled() : wasFlagged || wrapsInterrupt(error)) {
            throw asInterrupt(error);
        }
    }

    /**
     * Returns whether a thread of the application is interrupted although its handler has failed with another error,
     * and then clears the flag. The handler has probably set it, in a block that also catches other exceptions.
     */
    static boolean takeInterruptBeside(Throwable error) {
        return !isWorker() && !wrapsInterrupt(error) && Thread.interrupted();
    }

    static InterruptedException asInterrupt(Throwable error) {
        return error instanceof InterruptedException own ? own
                : (InterruptedException) new InterruptedException().initCause(error);
    }

    private static boolean isCancelled(Thread thread) {
        return thread instanceof Worker worker ? worker.isCancelled : thread.isInterrupted();
    }

    /** The failure of a future comes from another thread. */
    private static boolean wrapsInterrupt(Throwable error) {
        return Query.causes(error)
                .takeWhile(cause -> !(cause instanceof ExecutionException || cause instanceof CompletionException))
                .anyMatch(it -> it instanceof InterruptedException || it instanceof ClosedByInterruptException);
    }
}
