package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import postrider.Judge.Decision;
import postrider.Judge.Phase;
import postrider.Judge.Seen;
import postrider.Judge.Waiting;

/**
 * What the {@link Watchdog} knows about one transaction. It is thread-safe. Points in time are those of
 * {@link System#nanoTime}.
 */
final class Watch {
    private static final Duration HEARTBEAT_LIMIT = Duration.ofSeconds(10);
    private static final Duration ABORTED_LIMIT = Duration.ofSeconds(5);
    /** A probe that has taken this long was waiting for a statement. */
    private static final long BLOCKED_NANOS = TimeUnit.MILLISECONDS.toNanos(1);

    /** Identifies the transaction's session, which holds an advisory lock with this number. */
    final int number = ThreadLocalRandom.current().nextInt(1, Integer.MAX_VALUE);
    final long started = System.nanoTime();
    final boolean isHeartbeat;
    final Proof proof = new Proof();
    private final BooleanSupplier isShuttingDown = Workers.shutdownSignal();

    /** Null while the transaction waits for a connection. Only the worker may call its methods. */
    volatile Connection connection;
    volatile long connected;

    private final Runnable onAnswer;
    private volatile WatchedConnection watched;
    private Phase phase;
    private boolean isAborted;
    /** The time since the last sign of life. It is a sum of ticks, so it does not grow while the process is stalled. */
    private Duration waited = Duration.ZERO;
    private long signsOfLife;
    private final List<Seen> seen = new ArrayList<>();
    private volatile Waiting waiting = Waiting.NO;

    /** Takes a function that hears whenever the database answers, unless this is a heartbeat. */
    Watch(boolean isHeartbeat, Runnable onAnswer) {
        this.isHeartbeat = isHeartbeat;
        this.onAnswer = onAnswer;
        this.phase = isHeartbeat ? Phase.HEARTBEAT : Phase.STARTING;
    }

    synchronized Phase phase() {
        return phase;
    }

    synchronized boolean isAborted() {
        return isAborted;
    }

    /**
     * Names the connection, on the worker's thread. An implementation of {@link Transactions} that repeats the work can
     * name another.
     */
    void attach(Connection database) throws SQLException {
        // This can wait for the pool, so it must not hold the lock.
        var found = database == null ? null : WatchedConnection.behind(database);
        synchronized (this) {
            connected = System.nanoTime();
            watched = found;
            connection = database;
            isAborted = false;
            phase = isHeartbeat ? Phase.HEARTBEAT : Phase.STARTING;
            showLife();
        }
    }

    synchronized void begin(Phase next) {
        if (!isHeartbeat && !isAborted) {
            phase = next;
            showLife();
        }
    }

    /** Records that the database has answered a statement, or is working on one. */
    synchronized void answered() {
        if (!isHeartbeat && !isAborted) {
            showLife();
            onAnswer.run();
        }
    }

    /** A heartbeat reads this before it asks the server, and passes it to {@link #observed}. */
    synchronized long signsOfLife() {
        return signsOfLife;
    }

    synchronized void observed(Seen state, long signsBefore) {
        if (state == Seen.WORKING) {
            answered();
        } else if (signsBefore == signsOfLife) {
            seen.add(state);
            if (seen.size() > 2) {
                seen.remove(0);
            }
        }
    }

    synchronized boolean awaitsStandby() {
        return !seen.isEmpty() && seen.getLast() == Seen.COMMITTING;
    }

    /** Adds a tick to the wait, and judges it. */
    synchronized Decision tick(Duration tick, Options options, boolean answered) {
        waited = waited.plus(tick);
        boolean late = waited.compareTo(limit(options.deadline())) > 0;
        // Without a statement timeout, the library's statements may take any time too.
        var judged = phase == Phase.LIBRARY && options.statementTimeoutMillis == 0 ? Phase.COMMIT : phase;
        // The driver does not show the bytes that move during a statement.
        var decision = Judge.judge(judged, late, seen, waiting, false, answered, isShuttingDown.getAsBoolean());
        boolean isQuiet = connection != null && !isHeartbeat && !isAborted && waited.compareTo(tick) > 0;
        if (isQuiet && waiting != Waiting.YES) {
            if (waiting == Waiting.NO) {
                waiting = Waiting.YES; // This holds until the probe returns.
            }
            Background.THREADS.execute(this::probe);
        }
        return decision;
    }

    /**
     * Closes the socket in the background. This ends any wait, and a pool then discards the connection. Returns false
     * if that was done before, or if there is no connection yet: only the data source can end that wait.
     */
    synchronized boolean abort() {
        if (connection == null || isAborted) {
            return false;
        }
        if (phase != Phase.STARTING && !isHeartbeat) {
            begin(Phase.ABORTED);
        }
        isAborted = true;
        Background.THREADS.execute(watched::abort);
        return true;
    }

    Integer backendPid() {
        var current = watched;
        return current == null ? null : current.backendPid();
    }

    /** Lets the worker close the socket of the connection that it has attached. */
    void closeSocket() {
        watched.closeSocket();
    }

    private Duration limit(Duration deadline) {
        if (phase == Phase.HEARTBEAT && HEARTBEAT_LIMIT.compareTo(deadline) < 0) {
            return HEARTBEAT_LIMIT;
        }
        return phase == Phase.ABORTED ? ABORTED_LIMIT : deadline;
    }

    private synchronized void showLife() {
        if (!isAborted) {
            waited = Duration.ZERO;
            signsOfLife++;
            seen.clear();
        }
    }

    /**
     * Returns when the connection is not waiting for an answer.
     *
     * <p>An ORM's statements do not pass through the library. However, the driver holds a lock during each request,
     * so a thread that asks for the session's warnings is blocked for just that long. It sends nothing.
     * {@link Connection#getWarnings} would take a second lock, and keep the handler from cancelling its statement.
     */
    private void probe() {
        var current = watched;
        if (current != null && !current.isClosed()) {
            if (current.driver() == null) {
                waiting = Waiting.UNKNOWN;
                return;
            }
            var driver = current.driver().getQueryExecutor();
            long asked = System.nanoTime();
            driver.getWarnings();
            if (System.nanoTime() - asked > BLOCKED_NANOS && !driver.isClosed()) {
                answered();
            }
        }
        showLife();
        waiting = Waiting.NO;
    }
}
