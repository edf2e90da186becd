package postrider;

import java.nio.charset.StandardCharsets;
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
    /** A longer time could overflow PostgreSQL's interval, and would make no difference. */
    private static final Duration FOREVER = Duration.ofDays(36_500);

    final Options options;
    Runner runner;
    private final Inbox inbox;
    private final Object retrying = new Object();

    /** Takes a postgres:// or jdbc:postgresql:// URL. */
    public Processor(Inbox inbox, String databaseUrl) {
        this(inbox, DatabaseUrl.dataSource(databaseUrl));
    }

    /** Takes a connection for each transaction. It keeps them until it is closed, unless they come from a pool. */
    public Processor(Inbox inbox, DataSource dataSource) {
        this(inbox, Objects.requireNonNull(dataSource, "dataSource"), new Options());
    }

    /** Uses the application's transactions, such as {@link SpringTransactions}. */
    public Processor(Inbox inbox, Transactions transactions) {
        this(inbox, Objects.requireNonNull(transactions, "transactions"), new Options());
    }

    private Processor(Inbox inbox, DataSource dataSource, Options options) {
        this(inbox, new Pool(dataSource, () -> options.statementTimeoutMillis), options);
    }

    private Processor(Inbox inbox, Transactions transactions, Options options) {
        this.inbox = Objects.requireNonNull(inbox, "inbox");
        this.options = options;
        this.runner = new Runner(inbox, options, new Calls(transactions, options));
    }

    /**
     * Stores a message that fails in the database, with the later messages of its aggregate behind it, and retries it
     * for this long. Nothing is parked or rejected then, and {@link #attempts} and {@link #earlyWait} do not apply. A
     * {@link Consumer} runs the retries by itself. Inside a framework, call {@link #runDue}.
     */
    public Processor retryFor(Duration limit) {
        if (limit.isNegative() || limit.isZero()) {
            throw new IllegalArgumentException("retryFor must be positive");
        }
        options.retryFor = limit.compareTo(FOREVER) < 0 ? limit : FOREVER;
        return this;
    }

    /**
     * Names the queue whose messages {@link #process} receives and {@link #runDue} retries. The default is the inbox's
     * source. A {@link Consumer} uses the name of its own queue instead.
     */
    public Processor queue(String name) {
        if (name.getBytes(StandardCharsets.UTF_8).length > 255) {
            throw new IllegalArgumentException("the queue's name must have at most 255 bytes");
        }
        runner = runner.forQueue(name);
        return this;
    }

    /** Sets how often the handler may fail. Outages do not count. The default is 8. */
    public Processor attempts(int limit) {
        if (limit < 1) {
            throw new IllegalArgumentException("attempts must be at least 1");
        }
        options.attempts = limit;
        return this;
    }

    /** Sets how long a message waits for a missing predecessor. The default is 5 seconds. */
    public Processor earlyWait(Duration limit) {
        options.earlyWait = Objects.requireNonNull(limit, "earlyWait");
        return this;
    }

    /** Sets the time limit of each SQL statement. The default is 30 seconds, and zero disables it. */
    public Processor statementTimeout(Duration limit) {
        if (limit.isNegative() || limit.toDays() >= 24) {
            throw new IllegalArgumentException("statementTimeout must be between 0 and 24 days");
        }
        options.statementTimeoutMillis = (int) limit.toMillis();
        return this;
    }

    /** Reports the outcome and the duration of each attempt. */
    public Processor onOutcome(OutcomeListener listener) {
        options.listener = Objects.requireNonNull(listener, "listener");
        return this;
    }

    public Inbox inbox() {
        return inbox;
    }

    /**
     * Returns when the message may be acknowledged. Waits for as long as the database is unusable, because a
     * requeue would use up a delivery. With {@link #retryFor}, it returns {@link Verdict#DEFERRED} for a message that
     * it has stored, and waits while the storage is full.
     *
     * @throws RejectedException if the message must be parked or dead-lettered
     */
    public synchronized Verdict process(Message message, Handler handler) throws InterruptedException {
        var job = new Job(message, null);
        try {
            while (!job.isDone()) {
                TimeUnit.NANOSECONDS.sleep(job.due - System.nanoTime());
                runner.advance(List.of(job), handler);
            }
        } catch (InterruptedException stop) {
            runner.abandon(List.of(job));
            throw stop;
        }
        return job.verdict();
    }

    /**
     * Retries the deferred messages that are due, one after another, and returns their number. Call it about once a
     * second. It may run while another thread is in {@link #process}. If the database is unusable, it logs that and
     * returns, unless it has already begun a retry.
     */
    public int runDue(Handler handler) throws InterruptedException {
        if (!options.defers()) {
            throw new IllegalStateException("runDue needs a processor with retryFor");
        }
        synchronized (retrying) {
            runner.reporter.metrics();
            return new Retries(runner).runDue(handler);
        }
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    public synchronized void check() throws SQLException {
        runner.check();
    }

    /** Waits for running calls and closes the processor's own connections. */
    @Override
    public synchronized void close() {
        synchronized (retrying) {
            if (runner.calls.transactions instanceof Pool pool) {
                pool.close();
            }
        }
    }
}
