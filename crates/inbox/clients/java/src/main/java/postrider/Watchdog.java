package postrider;

import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import postrider.Judge.Decision;
import postrider.Judge.Phase;

/**
 * Asks the {@link Judge} about each open transaction, and carries out its decisions. It changes no setting of a
 * connection, so it works with any pool or ORM. It runs only while there is something to watch, and is thread-safe.
 */
final class Watchdog {
    private static final Duration TICK = Duration.ofMillis(250);
    /** For this long after one connection has gone silent, the others are validated before they are used. */
    private static final long DISTRUST = TimeUnit.SECONDS.toNanos(30);

    /** Hears about the problems that no worker can report, because it is still waiting. */
    interface Listener {
        /** The problem is null when it has ended. */
        void onProblem(String problem);
    }

    final Set<Listener> listeners = ConcurrentHashMap.newKeySet();
    final Heartbeats heartbeats;

    private final Set<Watch> open = ConcurrentHashMap.newKeySet();
    /** The open transactions that make the loop unready. */
    private final Set<Watch> troubled = ConcurrentHashMap.newKeySet();
    private final AtomicBoolean isTicking = new AtomicBoolean();
    private final Calls calls;
    private final Options options;
    private volatile long distrustUntil = System.nanoTime();
    private volatile Long lastAnswer;
    /** It lasts until no transaction is troubled, and the database has answered since. */
    private volatile String problem;
    private long problemSeen;

    Watchdog(Calls calls, Options options) {
        this.calls = calls;
        this.options = options;
        this.heartbeats = new Heartbeats(calls, open);
    }

    Watch begin(boolean isHeartbeat) {
        var watch = new Watch(isHeartbeat, () -> lastAnswer = System.nanoTime());
        open.add(watch);
        scheduleTick();
        return watch;
    }

    /** After this, the watchdog no longer touches the connection. */
    synchronized void end(Watch watch) {
        open.remove(watch);
        troubled.remove(watch);
        clearIfRecovered();
    }

    /** Why the loop is not ready, or null. */
    String problem() {
        return problem;
    }

    /** Whether the database is answering the loop, although it may not be answering this transaction. */
    boolean isAnswered(Watch watch) {
        var answer = lastAnswer;
        if (answer == null || System.nanoTime() - answer > options.deadline().toNanos() / 2) {
            return false;
        }
        return answer - watch.started > 0
                || open.stream().anyMatch(it -> it != watch && !it.isHeartbeat && it.phase() != Phase.STARTING);
    }

    /** Whether a connection has recently gone silent. */
    boolean distrustsConnections() {
        return distrustUntil - System.nanoTime() > 0;
    }

    void distrustConnections() {
        distrustUntil = System.nanoTime() + DISTRUST;
    }

    String silence() {
        return "the database or the connection pool has not answered for " + options.deadline().toSeconds() + " s";
    }

    private void scheduleTick() {
        if (!isTicking.getAndSet(true)) {
            Background.after(TICK.toMillis(), this::tick);
        }
    }

    private void tick() {
        open.forEach(this::judge);
        clearIfRecovered();
        boolean isBeating = heartbeats.sendIfDue();
        isTicking.set(false);
        if (isBeating || !open.isEmpty()) {
            scheduleTick();
        }
    }

    private synchronized void judge(Watch watch) {
        if (!open.contains(watch)) {
            return;
        }
        var decision = watch.tick(TICK, options, isAnswered(watch));
        if (decision == Decision.UNREADY || decision == Decision.ABORT) {
            troubled.add(watch);
            if (problem == null && !watch.awaitsStandby()) {
                Background.THREADS.execute(calls::discardIdleConnections);
            }
            problemSeen = System.nanoTime();
            report(describe(watch));
        } else if (watch.phase() != Phase.ABORTED) {
            troubled.remove(watch);
        }
        boolean mustEnd = decision == Decision.ABORT || decision == Decision.DISCARD;
        if (mustEnd && watch.abort() && !watch.isHeartbeat) {
            heartbeats.abandon(watch);
            if (decision == Decision.ABORT) {
                distrustConnections();
            }
        }
    }

    private String describe(Watch watch) {
        if (watch.awaitsStandby()) {
            return "a commit is waiting for a synchronous standby";
        }
        return watch.connection == null ? silence() + ": if this lasts, set the driver's loginTimeout" : silence();
    }

    private synchronized void clearIfRecovered() {
        if (problem != null && troubled.isEmpty() && lastAnswer != null && lastAnswer - problemSeen > 0) {
            report(null);
        }
    }

    private void report(String now) {
        problem = now;
        listeners.forEach(listener -> listener.onProblem(now));
    }
}
