package postrider;

import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;

/**
 * Runs handlers in inbox transactions, through failures and database outages. It handles one message at a time, and
 * connects on first use. It is thread-safe once configured.
 */
public final class Processor implements AutoCloseable {
    final Attempts attempts;
    private final Inbox inbox;

    /** Takes a postgres:// or jdbc:postgresql:// URL. */
    public Processor(Inbox inbox, String databaseUrl) {
        this(inbox, DatabaseUrl.dataSource(databaseUrl));
    }

    /** Takes a connection for each transaction. It keeps them until it is closed, unless they come from a pool. */
    public Processor(Inbox inbox, DataSource dataSource) {
        this(inbox);
        Objects.requireNonNull(dataSource, "dataSource");
        attempts.transactions = new Pool(dataSource, () -> attempts.statementTimeoutMillis);
    }

    private Processor(Inbox inbox) {
        this.inbox = Objects.requireNonNull(inbox, "inbox");
        this.attempts = new Attempts(inbox);
    }

    /** Uses the application's transactions, such as {@link SpringTransactions}. */
    public Processor(Inbox inbox, Transactions transactions) {
        this(inbox);
        attempts.transactions = Objects.requireNonNull(transactions, "transactions");
    }

    /** Sets how often the handler may fail. Outages do not count. The default is 8. */
    public Processor attempts(int limit) {
        if (limit < 1) {
            throw new IllegalArgumentException("attempts must be at least 1");
        }
        attempts.limit = limit;
        return this;
    }

    /** Sets how long a message waits for a missing predecessor. The default is 5 seconds. */
    public Processor earlyWait(Duration limit) {
        attempts.earlyWait = Objects.requireNonNull(limit, "earlyWait");
        return this;
    }

    /** Sets the time limit of each SQL statement. The default is 30 seconds, and zero disables it. */
    public Processor statementTimeout(Duration limit) {
        if (limit.isNegative() || limit.toDays() >= 24) {
            throw new IllegalArgumentException("statementTimeout must be between 0 and 24 days");
        }
        attempts.statementTimeoutMillis = (int) limit.toMillis();
        return this;
    }

    /** Reports the outcome and the duration of each attempt. */
    public Processor onOutcome(OutcomeListener listener) {
        attempts.listener = Objects.requireNonNull(listener, "listener");
        return this;
    }

    public Inbox inbox() {
        return inbox;
    }

    /**
     * Returns when the message may be acknowledged. Waits for as long as the database is unusable, because a
     * requeue would use up a delivery.
     *
     * @throws RejectedException if the message must be parked or dead-lettered
     */
    public synchronized Verdict process(Message message, Handler handler) throws InterruptedException {
        var job = new Job(message, null);
        try {
            while (job.outcome == null) {
                TimeUnit.NANOSECONDS.sleep(job.due - System.nanoTime());
                attempts.run(List.of(job), handler);
                if (job.rejection != null) {
                    throw job.rejection;
                }
            }
        } catch (InterruptedException stop) {
            attempts.abandon(List.of(job));
            throw stop;
        }
        return job.outcome;
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    public synchronized void check() throws SQLException {
        attempts.check();
    }

    /** Waits for a running call and closes the processor's own connections. */
    @Override
    public synchronized void close() {
        if (attempts.transactions instanceof Pool pool) {
            pool.close();
        }
    }
}
