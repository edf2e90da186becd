package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/** Sets up the transactions of a processor, and sends its heartbeats. It is thread-safe. */
final class Calls {
    private static final Logger LOG = System.getLogger("postrider");

    /** postrider.inbox_heartbeat allows 20 seconds. */
    private static final int HEARTBEAT_SECONDS = 3;

    final Transactions transactions;
    final Fallbacks fallbacks = new Fallbacks();

    private final Options options;
    private final int process = ThreadLocalRandom.current().nextInt(Integer.MAX_VALUE);
    private final ScheduledThreadPoolExecutor heartbeats = new ScheduledThreadPoolExecutor(1, task -> {
        var thread = new Thread(task, "postrider-heartbeat");
        thread.setDaemon(true);
        return thread;
    });

    Calls(Transactions transactions, Options options) {
        this.transactions = transactions;
        this.options = options;
        heartbeats.setRemoveOnCancelPolicy(true);
        heartbeats.setKeepAliveTime(10, TimeUnit.SECONDS);
        heartbeats.allowCoreThreadTimeOut(true);
    }

    /** Runs a query in a READ COMMITTED transaction of its own. */
    String[] call(Query query) throws Exception {
        var row = new AtomicReference<String[]>();
        transactions.run(database -> row.set(query.after(setup(true)).fetch(database)));
        return row.get();
    }

    /** Overrides the role's defaults, locally so that a pooler can be used, and names the process. */
    String setup(boolean inReadCommitted) {
        return "set transaction " + (inReadCommitted ? "isolation level read committed " : "") + "read write;"
                + " set local statement_timeout = " + options.statementTimeoutMillis + "; set local lock_timeout = 0;"
                + " set local idle_in_transaction_session_timeout = 0;"
                + " select pg_advisory_xact_lock_shared(1886352244, " + process + ");";
    }

    /** Sends heartbeats, beginning after a second, until the result is cancelled. */
    Future<?> startHeartbeats() {
        return heartbeats.scheduleWithFixedDelay(this::heartbeat, 1, HEARTBEAT_SECONDS, TimeUnit.SECONDS);
    }

    /** Shows that this process is alive, and ends the sessions of a frozen one that blocks it. */
    void heartbeat() {
        try {
            var sql = "select count(pg_terminate_backend(pid)) from postrider.inbox_heartbeat(?) as pid";
            var ended = fallbacks.optional("inbox_heartbeat", () -> call(new Query(sql, process)));
            if (ended != null && !ended[0].equals("0")) {
                LOG.log(Level.WARNING, "terminated " + ended[0] + " database sessions of a frozen consumer");
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "cannot check for frozen consumers: " + error);
        }
    }
}
