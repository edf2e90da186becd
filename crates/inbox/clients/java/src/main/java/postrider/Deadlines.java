package postrider;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import postrider.Judge.Decision;
import postrider.Judge.Phase;

/**
 * Asks the {@link Judge} about each open transaction, and carries out its decisions. It changes no setting of a
 * connection, so it works with any pool or ORM. It runs only while a transaction is open, and is thread-safe.
 */
final class Deadlines {
    private static final Duration TICK = Duration.ofMillis(250);
    /** For this long after one connection has gone silent, the others are validated before they are used. */
    private static final long DISTRUST = TimeUnit.SECONDS.toNanos(30);
    private static final long QUESTION_PAUSE_MILLIS = 2000;

    /** Hears about the problems that no worker can report, because it is still waiting. */
    interface Listener {
        /** The problem is null when it has ended. */
        void onProblem(String problem);

        /** Reports how many calls of the handler, and how many commit hooks, are still running after the time limit. */
        default void onStuck(int calls, int hooks) {}
    }

    final Set<Listener> listeners = ConcurrentHashMap.newKeySet();
    /** This stays 0 for a single attempt, which may be running on the only connection of a test. */
    volatile int workers;

    private final Set<Watch> open = ConcurrentHashMap.newKeySet();
    /** The open transactions that make the loop unready. */
    private final Set<Watch> troubled = ConcurrentHashMap.newKeySet();
    private final AtomicBoolean isTicking = new AtomicBoolean();
    private final AtomicBoolean isAsking = new AtomicBoolean();
    private final Calls calls;
    private final Options options;
    private volatile long distrustUntil = System.nanoTime();
    private volatile Long lastAnswer;
    /** It lasts until no transaction is troubled, and the database has answered since. */
    private volatile String problem;
    private long problemSeen;

    Deadlines(Calls calls, Options options) {
        this.calls = calls;
        this.options = options;
    }

    Watch begin() {
        var watch = new Watch(options, () -> lastAnswer = System.nanoTime());
        open.add(watch);
        scheduleTick();
        return watch;
    }

    /** After this, no other thread begins to close the connection. */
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
                || open.stream().anyMatch(it -> it != watch && it.phase() != Phase.STARTING && !it.isAborted());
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
        try {
            var decisions = open.stream().map(this::judge).toList();
            clearIfRecovered();
            listeners.forEach(it -> it.onStuck(Collections.frequency(decisions, Decision.TIME_OUT),
                    Collections.frequency(decisions, Decision.STUCK)));
            if (open.stream().anyMatch(this::isInDoubt) && !isAsking.getAndSet(true)) {
                Background.THREADS.execute(this::ask);
            }
        } finally {
            isTicking.set(false);
            if (!open.isEmpty()) {
                scheduleTick();
            }
        }
    }

    private synchronized Decision judge(Watch watch) {
        if (!open.contains(watch)) {
            return Decision.WAIT;
        }
        var decision = watch.tick(TICK, isAnswered(watch));
        if (decision == Decision.UNREADY || decision == Decision.ABORT) {
            troubled.add(watch);
            problemSeen = System.nanoTime();
            report(describe(watch, decision));
        } else if (watch.phase() != Phase.ABORTED) {
            troubled.remove(watch);
        }
        if (decision == Decision.ABORT) {
            if (!distrustsConnections()) {
                Background.THREADS.execute(calls::discardIdleConnections);
            }
            distrustConnections();
        }
        if (decision == Decision.ABORT || decision == Decision.DISCARD) {
            watch.abort();
        }
        return decision;
    }

    private String describe(Watch watch, Decision decision) {
        if (decision == Decision.UNREADY) {
            return "a commit has not been answered in time, and may be waiting for a synchronous standby";
        }
        return watch.connection == null ? silence() + ": if this lasts, set the driver's loginTimeout" : silence();
    }

    /** Whether to ask the server about a transaction. A slow handler gives no reason to wait for a pool. */
    private boolean isInDoubt(Watch watch) {
        if (open.contains(watch) && watch.isHandlingFor(Duration.ofMillis(QUESTION_PAUSE_MILLIS))) {
            return open.stream().filter(it -> it.timeout() == null).count() < 2L * workers;
        }
        return troubled.contains(watch) && watch.phase() == Phase.COMMIT;
    }

    /** Tells a wait for a standby or a slow handler from a connection or a server that has gone silent. */
    private void ask() {
        try {
            for (var watch : List.copyOf(open)) {
                var ticket = watch.proof.ticket();
                if (ticket != null && isInDoubt(watch)) {
                    boolean isCommit = troubled.contains(watch);
                    var status = calls.poll(new Query(Proof.QUESTION, ticket))[0];
                    boolean hasEnded = isCommit ? !"in progress".equals(status) : "unknown".equals(status);
                    watch.hasEnded = hasEnded && ticket.equals(watch.proof.ticket());
                }
            }
        } catch (Exception error) {
            System.getLogger("postrider").log(Level.DEBUG, "cannot ask about a transaction", error);
            reportIfSilent();
        } finally {
            if (open.isEmpty()) {
                calls.close(); // The processor may have been closed meanwhile.
            }
            Background.after(QUESTION_PAUSE_MILLIS, () -> isAsking.set(false));
        }
    }

    /** Connecting has a time limit of its own, so a question can fail without reaching the deadline. */
    private synchronized void reportIfSilent() {
        if (problem == null && lastAnswer != null && System.nanoTime() - lastAnswer > options.deadline().toNanos()) {
            problemSeen = System.nanoTime();
            report(silence());
        }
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
