package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import postrider.Judge.Seen;

/**
 * Uses a second connection while transactions are slow. A heartbeat finds out whether the server is working for them,
 * shows that this process is alive, and ends the sessions that frozen processes and dead connections have left behind.
 */
final class Heartbeats {
    private static final Logger LOG = System.getLogger("postrider");

    /** postrider.inbox_heartbeat allows 20 seconds. */
    private static final long INTERVAL = TimeUnit.SECONDS.toNanos(3);
    private static final long SLOW = TimeUnit.SECONDS.toNanos(1);
    private static final int MAX_ABANDONED = 1000;

    private final Calls calls;
    private final Set<Watch> open;
    private final Set<Integer> abandoned = ConcurrentHashMap.newKeySet();
    private final AtomicInteger timesClosed = new AtomicInteger();
    private volatile boolean isSending;
    private volatile long due = System.nanoTime();

    Heartbeats(Calls calls, Set<Watch> open) {
        this.calls = calls;
        this.open = open;
    }

    /** The session of a dead connection can live on with its locks, so heartbeats terminate it. */
    void abandon(Watch watch) {
        if (abandoned.size() < MAX_ABANDONED) {
            abandoned.add(watch.number);
        }
    }

    boolean hasAbandoned() {
        return !abandoned.isEmpty();
    }

    /** Makes no further try for the abandoned sessions. Other processes take them for frozen ones. */
    void close() {
        abandoned.clear();
        timesClosed.incrementAndGet();
    }

    /** Starts a heartbeat in the background if it is time. Returns whether any are needed. */
    boolean sendIfDue() {
        int closedBefore = timesClosed.get();
        boolean isNeeded = !abandoned.isEmpty() || !slow().isEmpty();
        if (isNeeded && !isSending && System.nanoTime() - due >= 0) {
            isSending = true;
            Background.THREADS.execute(() -> send(closedBefore));
        }
        return isNeeded;
    }

    /** Terminates the abandoned sessions, and those of a frozen process that blocks this one or is retrying. */
    void terminate() {
        var live = live().stream().map(watch -> watch.number).toList();
        var request = Json.write(
                Map.of("live", live.isEmpty() ? List.of(0) : live, "abandoned", List.copyOf(abandoned)));
        try {
            var frozen = calls.heartbeat(new Query(SessionQueries.TERMINATE, request));
            if (!frozen[0].equals("0")) {
                LOG.log(Level.WARNING, "terminated " + frozen[0] + " database sessions of a frozen consumer");
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "cannot check for frozen consumers: " + error);
        }
    }

    private void send(int closedBefore) {
        try {
            if (observe()) {
                terminate();
            }
        } finally {
            due = System.nanoTime() + INTERVAL;
            isSending = false;
            // The processor has been closed meanwhile, so nothing else would close this heartbeat's connection.
            if (timesClosed.get() != closedBefore) {
                calls.closeOwnConnections();
            }
        }
    }

    /** Tells the slow transactions what the server knows about them. Returns whether the server could be reached. */
    private boolean observe() {
        var signsOfLife = new HashMap<Watch, Long>();
        var request = new ArrayList<Map<String, Object>>();
        for (var watch : slow()) {
            signsOfLife.put(watch, watch.signsOfLife());
            request.add(session(watch.number, watch.backendPid(), System.nanoTime() - watch.connected));
        }
        abandoned.forEach(number -> request.add(session(number, null, 0)));
        try {
            var row = calls.heartbeat(new Query(SessionQueries.OBSERVE, Json.write(request)));
            var states = (Map<?, ?>) Json.read(row[0]);
            signsOfLife.forEach((watch, before) -> watch.observed(stateOf(watch.number, states), before));
            abandoned.removeIf(number -> stateOf(number, states) == Seen.GONE);
            return true;
        } catch (Exception error) {
            LOG.log(Level.WARNING, "cannot observe the database sessions: " + error);
            signsOfLife.forEach((watch, before) -> watch.observed(Seen.UNKNOWN, before));
            return !Query.isAboutTheConnection(error);
        }
    }

    private static Map<String, Object> session(int number, Integer backend, long ageNanos) {
        var session = new HashMap<String, Object>();
        session.put("number", number);
        session.put("backend", backend);
        session.put("age", ageNanos / 1e9);
        return session;
    }

    private static Seen stateOf(int number, Map<?, ?> states) {
        return states.get(String.valueOf(number)) instanceof String state
                ? Seen.valueOf(state.toUpperCase(Locale.ROOT)) : Seen.UNKNOWN;
    }

    private List<Watch> live() {
        return open.stream().filter(watch -> !watch.isHeartbeat && !watch.isAborted()).toList();
    }

    private List<Watch> slow() {
        long now = System.nanoTime();
        return live().stream().filter(watch -> watch.connection != null && now - watch.connected >= SLOW).toList();
    }
}
