package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.concurrent.TimeoutException;
import java.util.function.BooleanSupplier;
import postrider.Judge.Decision;
import postrider.Judge.Phase;

/**
 * What {@link Deadlines} knows about one transaction. The worker creates it, and it is thread-safe. Points in time are
 * those of {@link System#nanoTime}.
 */
final class Watch {
    private static final Duration ABORTED_LIMIT = Duration.ofSeconds(5);
    /** For how long another thread may take to finish a COPY after the handler has ended. */
    private static final Duration COPY_LIMIT = Duration.ofMillis(250);

    final long started = System.nanoTime();
    final Proof proof = new Proof();
    /** Null while the transaction waits for a connection. Only the worker may call its methods. */
    volatile Connection connection;
    /** The server has said that the transaction is no longer in progress. */
    volatile boolean hasEnded;

    private final Thread worker = Thread.currentThread();
    private final BooleanSupplier isShuttingDown = Workers.shutdownSignal();
    private final Options options;
    private final Runnable onAnswer;
    private volatile WatchedConnection watched;
    private Phase phase = Phase.STARTING;
    private long phaseStarted;
    /** The time since the last answer. It is a sum of ticks, so it does not grow while the process is stalled. */
    private Duration waited = Duration.ZERO;
    private boolean isAborted;
    private Runnable onTimeout;
    private TimeoutException timeout;
    private boolean awaitsCopy;
    /** The worker's interrupt flag was set by this class, and not by the application. */
    private boolean hasInterrupted;
    /** Guards {@link #hasReturned}. No pool expects two threads to close a connection at the same time. */
    private final Object closing = new Object();
    private boolean hasReturned;

    Watch(Options options, Runnable onAnswer) {
        this.options = options;
        this.onAnswer = onAnswer;
    }

    synchronized Phase phase() {
        return phase;
    }

    synchronized boolean isAborted() {
        return isAborted;
    }

    /** The error of a call that has exceeded its time limit, or null. */
    synchronized TimeoutException timeout() {
        return timeout;
    }

    /**
     * Names the connection, on the worker's thread. An implementation of {@link Transactions} that repeats the work can
     * name another.
     */
    void attach(Connection database) throws SQLException {
        // This can wait for the pool, so it must not hold the lock.
        var found = database == null ? null : WatchedConnection.behind(database);
        synchronized (this) {
            if (timeout != null) {
                throw new SQLException(timeout.getMessage());
            }
            watched = found;
            connection = database;
            isAborted = false;
            begin(Phase.STARTING);
        }
    }

    synchronized void begin(Phase next) {
        if (!isAborted) {
            phase = next == Phase.COMMIT && proof.ticket() == null ? Phase.LIBRARY : next;
            phaseStarted = System.nanoTime();
            waited = Duration.ZERO;
            hasEnded = false;
        }
    }

    /** Records that the database has answered a statement of the library. */
    synchronized void answered() {
        if (!isAborted) {
            waited = Duration.ZERO;
            onAnswer.run();
        }
    }

    /** Starts the time limit. If another thread finds it exceeded, that thread runs the action. */
    synchronized void beginHandler(Runnable action) {
        onTimeout = action;
        begin(Phase.HANDLER);
    }

    /** Starts the time limit anew for the hooks that run before the commit, if a handler can have left any. */
    synchronized void beginHooks() {
        if (onTimeout != null) {
            begin(Phase.HANDLER);
        }
    }

    /** Ends the time limit. If it was exceeded, this closes the connection and returns false. */
    boolean endHandler() {
        synchronized (this) {
            if (timeout == null && phase == Phase.HANDLER && isLate()) {
                timeout = options.timeout();
                isAborted = true;
            }
            clearOwnInterrupt();
            begin(Phase.LIBRARY);
            if (timeout == null) {
                return true;
            }
        }
        watched.abort(); // The pool must not get the connection back before it is closed.
        synchronized (closing) {
            hasReturned = true;
        }
        return false;
    }

    /**
     * Closes the connection if the application has left a COPY open, and returns whether it did. It sends no statement.
     *
     * <p>The driver makes every call wait behind a COPY, even after the connection is closed. Only an interrupt ends
     * that wait, so the worker waits here, where {@link #tick} can interrupt it.
     */
    boolean closeIfCopying() {
        var driver = watched.driver();
        if (driver == null || driver.getQueryExecutor().isClosed()) {
            return false;
        }
        setAwaitsCopy(true);
        try {
            driver.getQueryExecutor().processNotifies();
            return false;
        } catch (SQLException error) {
            watched.closeSocket();
            return !Query.isDisconnection(error);
        } finally {
            setAwaitsCopy(false);
        }
    }

    /** Adds a tick to the wait, and judges it. It carries out a timeout by itself. */
    synchronized Decision tick(Duration tick, boolean answered) {
        waited = waited.plus(tick);
        if (timeout != null) {
            return Decision.TIME_OUT;
        } else if (awaitsCopy && waited.compareTo(COPY_LIMIT) > 0) {
            interruptWorker();
        }
        var decision = Judge.judge(phase, isLate(), answered, hasEnded, isShuttingDown.getAsBoolean());
        if (decision == Decision.TIME_OUT) {
            timeout = options.timeout();
            timeout.setStackTrace(worker.getStackTrace()); // This shows where the handler hangs.
            isAborted = true;
            Background.THREADS.execute(this::discardConnection);
            onTimeout.run();
            interruptWorker();
        } else if (decision == Decision.DISCONNECT) {
            hasEnded = false;
            Background.THREADS.execute(watched::abort);
        }
        return decision;
    }

    /** Whether a handler is within its time limit, but has been running for longer than this. */
    synchronized boolean isHandlingFor(Duration time) {
        return phase == Phase.HANDLER && timeout == null && waited.compareTo(time) > 0;
    }

    /**
     * Closes the socket in the background. This ends any wait, and a pool then discards the connection. Without a
     * connection it does nothing, because only the data source can end that wait.
     */
    synchronized void abort() {
        if (connection != null && !isAborted) {
            if (phase != Phase.STARTING) {
                begin(Phase.ABORTED);
            }
            isAborted = true;
            Background.THREADS.execute(watched::abort);
        }
    }

    /** Lets the worker close the socket of the connection that it has attached. */
    void closeSocket() {
        watched.closeSocket();
    }

    private void discardConnection() {
        watched.abort();
        synchronized (closing) {
            if (!hasReturned) {
                watched.giveBack();
            }
        }
    }

    private boolean isLate() {
        return switch (phase) {
            case HANDLER, HOOKS -> System.nanoTime() - phaseStarted > options.handlerTimeout.toNanos();
            case ABORTED -> waited.compareTo(ABORTED_LIMIT) > 0;
            default -> waited.compareTo(options.deadline()) > 0;
        };
    }

    private synchronized void setAwaitsCopy(boolean awaits) {
        awaitsCopy = awaits;
        waited = Duration.ZERO;
        clearOwnInterrupt();
    }

    private void interruptWorker() {
        hasInterrupted |= !worker.isInterrupted();
        Workers.interrupt(worker);
    }

    private void clearOwnInterrupt() {
        if (hasInterrupted) {
            hasInterrupted = false;
            Thread.interrupted();
        }
    }
}
