package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;

/**
 * Uses a second connection while transactions are slow. A heartbeat shows that this process is alive, finds out whether
 * the server is working for it, and ends the sessions that frozen processes and dead connections have left behind.
 */
final class Heartbeats {
    /** postrider.inbox_heartbeat allows 20 seconds. */
    static final long INTERVAL = TimeUnit.SECONDS.toNanos(3);
    private static final long SLOW = TimeUnit.SECONDS.toNanos(1);
    private static final Logger LOG = System.getLogger("postrider");

    private static final String SESSIONS = """
             from pg_locks join pg_stat_activity using (pid)
            where locktype = 'advisory' and classid = 1886352244 and objsubid = 2 and objid = any (?::oid[])
                and datname = current_database() and usename = session_user
            """;
    /** A role that the pool has set can neither see nor terminate the sessions of its login. */
    private static final String AS_LOGIN = "set local role none; ";
    /**
     * The answer of a statement that has just ended may be on its way. A session that is transferring data, or whose
     * state is hidden, may or may not be making progress.
     */
    private static final String STATES = AS_LOGIN + """
            select coalesce(string_agg(objid || case
                when state_change > clock_timestamp() - interval '2 seconds' then ' busy'
                when state like 'idle%' or wait_event = 'SyncRep' then ' idle'
                when state = 'active' and wait_event_type is distinct from 'Client' then ' busy'
                else ' unknown' end, ','), '')""" + SESSIONS;
    /** Ending the wait for a synchronous standby would reveal a commit that a failover can still lose. */
    private static final String UNLESS_COMMITTING = " and wait_event is distinct from 'SyncRep'";
    private static final String TERMINATE = "select count(pg_terminate_backend(pid))";
    private static final String END_ABANDONED = AS_LOGIN + TERMINATE + SESSIONS + UNLESS_COMMITTING;
    private static final String END_FROZEN = "with frozen as materialized"
            + " (select distinct pid from unnest(?::int[]) as number, postrider.inbox_heartbeat(number) as pid) "
            + TERMINATE + " from frozen left join pg_stat_activity using (pid)"
            + " where pid not in (select pid" + SESSIONS + ")" + UNLESS_COMMITTING;

    private final Calls calls;
    private final Set<Watch> open;
    private final Set<Watch> abandoned = ConcurrentHashMap.newKeySet();
    private volatile boolean isSending;
    private volatile long due = System.nanoTime();
    private volatile String failure;
    private boolean hasFailed;

    Heartbeats(Calls calls, Set<Watch> open) {
        this.calls = calls;
        this.open = open;
    }

    /** The session of a dead connection can live on with its locks, so the next heartbeat terminates it. */
    void abandon(Watch watch) {
        abandoned.add(watch);
    }

    /** Makes no further try for the abandoned sessions. Other processes take them for frozen ones. */
    void close() {
        abandoned.clear();
    }

    /** Why heartbeats repeatedly cannot reach the database, or null. */
    String failure() {
        return failure;
    }

    /** Starts a heartbeat in the background if it is time. Returns whether any are needed. */
    boolean sendIfDue(long now) {
        if (isSending) {
            return true;
        }
        if (abandoned.isEmpty() && live().stream().noneMatch(watch -> now - watch.connected >= SLOW)) {
            failure = null;
            hasFailed = false;
            return false;
        }
        if (now - due >= 0) {
            isSending = true;
            Background.THREADS.execute(this::send);
        }
        return true;
    }

    /** Terminates the sessions of a frozen process that blocks this one or is retrying a message. */
    void endFrozenSessions() {
        try {
            var own = live();
            var query = new Query(END_FROZEN, numbers(own.isEmpty() ? List.of(new Watch()) : own), numbers(own));
            var ended = calls.fallbacks.optional("inbox_heartbeat", () -> calls.poll(query));
            if (ended != null && !ended[0].equals("0")) {
                LOG.log(Level.WARNING, "terminated " + ended[0] + " database sessions of a frozen consumer");
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "cannot check for frozen consumers: " + error);
        }
    }

    private void send() {
        try {
            observeSessions();
            failure = null;
            hasFailed = false;
            endFrozenSessions();
            var dead = List.copyOf(abandoned);
            if (abandoned.removeAll(dead)) {
                calls.poll(new Query(END_ABANDONED, numbers(dead)));
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "cannot send a heartbeat: " + error);
            // A pool that has no connection to spare reports no such state.
            boolean isOutage = Query.isDisconnection(error);
            failure = isOutage && hasFailed ? Outage.describe(error) : null;
            hasFailed = isOutage;
        } finally {
            due = System.nanoTime() + INTERVAL;
            isSending = false;
        }
    }

    private void observeSessions() throws Exception {
        var watches = live();
        long asked = System.nanoTime();
        var states = List.of(calls.poll(new Query(STATES, numbers(watches)))[0].split(","));
        for (var watch : watches) {
            if (states.contains(watch.number + " busy")) {
                watch.seenBusy = System.nanoTime();
            } else if (!states.contains(watch.number + " unknown")) {
                watch.seenIdle = asked;
            }
        }
    }

    private List<Watch> live() {
        return open.stream().filter(watch -> watch.connection != null && watch.expiry == null).toList();
    }

    private static String numbers(Collection<Watch> watches) {
        return watches.stream().map(watch -> String.valueOf(watch.number)).collect(Collectors.joining(",", "{", "}"));
    }
}
