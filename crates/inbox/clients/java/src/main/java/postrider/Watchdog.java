package postrider;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Ends the waits for a database that has stopped answering. It changes no setting of a connection, so it works with
 * any pool or ORM. It runs only while there is something to watch, and is thread-safe.
 */
final class Watchdog {
    private static final long TICK_MILLIS = 250;
    /** How much longer than the statement timeout an answer may take. */
    private static final long MARGIN = SECONDS.toNanos(5);
    /** A wait that has outlasted its deadline by this much is taken to be one that the library cannot end. */
    private static final long STUCK = SECONDS.toNanos(10);
    /** For this long after one connection has gone silent, the others are assumed to share its fate. */
    private static final long DISTRUST = SECONDS.toNanos(30);

    /** Hears about the problems that no worker can report, because it is still waiting. */
    interface Listener {
        /** The problem is null when it has ended. */
        void onProblem(String problem, boolean isStuck);
    }

    final Set<Listener> listeners = ConcurrentHashMap.newKeySet();
    final Heartbeats heartbeats;

    private final Set<Watch> open = ConcurrentHashMap.newKeySet();
    private final AtomicBoolean isTicking = new AtomicBoolean();
    private final Calls calls;
    private final Options options;
    private volatile long distrustUntil = System.nanoTime();
    private volatile boolean isStuck;
    private boolean wasOverdue;
    /**
     * Without heartbeats, a long statement of a handler looks like a dead connection, and gets this much more time.
     * It doubles whenever it has run out, so that such a statement succeeds in the end.
     */
    private long patience = SECONDS.toNanos(30);

    Watchdog(Calls calls, Options options) {
        this.calls = calls;
        this.options = options;
        this.heartbeats = new Heartbeats(calls, open);
    }

    Watch begin() {
        var watch = new Watch();
        open.add(watch);
        scheduleTick();
        return watch;
    }

    void end(Watch watch) {
        open.remove(watch);
    }

    /** Whether a connection has recently gone silent. */
    boolean distrustsConnections() {
        return distrustUntil - System.nanoTime() > 0;
    }

    void distrustConnections() {
        distrustUntil = System.nanoTime() + DISTRUST;
    }

    /** Whether a thread is in a wait that the library cannot end. */
    boolean isStuck() {
        return isStuck;
    }

    private void scheduleTick() {
        if (!isTicking.getAndSet(true)) {
            Background.after(TICK_MILLIS, this::tick);
        }
    }

    private void tick() {
        long now = System.nanoTime();
        // While handlers occupy a small pool, it is normal to wait for a connection.
        boolean isPoolBusy = open.stream().anyMatch(watch -> watch.hasClaimed);
        long overdue = 0;
        boolean stuck = false;
        for (var watch : open) {
            boolean isConnected = watch.connection != null;
            long late = isConnected ? enforce(watch, now) : isPoolBusy ? 0 : now - watch.started - deadline();
            overdue = Math.max(overdue, late);
            stuck |= late > STUCK && (!isConnected || watch.expiry != null);
        }
        if (overdue > 0 && !wasOverdue) {
            Background.THREADS.execute(calls::discardIdleConnections);
        }
        wasOverdue = overdue > 0;
        isStuck = stuck;
        boolean isBeating = heartbeats.sendIfDue(now);
        var problem = wasOverdue ? silence() : heartbeats.failure();
        listeners.forEach(listener -> listener.onProblem(problem, isStuck));
        isTicking.set(false);
        if (problem != null || isBeating || !open.isEmpty()) {
            scheduleTick();
        }
    }

    /** Aborts a connection that is dead. Returns by how much its answer is overdue, if that is positive. */
    private long enforce(Watch watch, long now) {
        boolean isLimited = !watch.hasClaimed && options.statementTimeoutMillis > 0;
        if (now - watch.connected < MILLISECONDS.toNanos(TICK_MILLIS)) {
            return 0;
        }
        long waited = isLimited ? now - watch.connected : watch.waitingNanos(now, Background.THREADS);
        long late = waited - deadline();
        if (late <= 0 || watch.expiry != null) {
            return late;
        }
        boolean isSeenIdle = watch.seenIdle - watch.seenBusy > 0 && now - watch.seenIdle < waited;
        if (!isLimited && !isSeenIdle) {
            late = Math.min(late, now - watch.seenBusy - Heartbeats.INTERVAL - MARGIN);
            boolean sharesACut = distrustsConnections() && distrustUntil - DISTRUST - watch.connected > 0;
            if (late > patience) {
                patience *= 2;
            } else if (late <= 0 || !sharesACut) {
                return late;
            }
        }
        watch.expiry = silence();
        distrustConnections();
        heartbeats.abandon(watch);
        Background.THREADS.execute(watch::abort);
        return 1;
    }

    /** Without a statement timeout, this applies only if heartbeats do not show the server at work. */
    private long deadline() {
        int timeout = options.statementTimeoutMillis;
        return MILLISECONDS.toNanos(timeout > 0 ? timeout : Options.STATEMENT_TIMEOUT_MILLIS) + MARGIN;
    }

    private String silence() {
        return "the database or the connection pool has not answered for " + NANOSECONDS.toSeconds(deadline()) + " s";
    }
}
