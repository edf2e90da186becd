package postrider;

import java.nio.charset.StandardCharsets;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.ReentrantReadWriteLock;
import javax.sql.DataSource;

/**
 * Runs a handler in inbox transactions, through failures and database outages. It connects on first use, and is
 * thread-safe once configured. Calls from several threads take turns, unless {@link #concurrent} allows otherwise.
 *
 * <p>Inside a framework, give the constructor the handler, call {@link #start} when the application starts, pass each
 * message to {@link #process}, and {@link #close} the processor at the end. For a {@link Consumer}, leave the handler
 * out, because {@link Consumer#run} takes it, or pass the same one to both.
 */
public final class Processor implements AutoCloseable {
    /** A longer time could overflow PostgreSQL's interval, and would make no difference. */
    private static final Duration FOREVER = Duration.ofDays(36_500);
    /** PostgreSQL's timeouts are 32-bit numbers of milliseconds. */
    static final Duration LONGEST_TIMEOUT = Duration.ofDays(24);

    private static final String TAKING_TURNS = "several threads share this Processor, and their calls of process()"
            + " take turns: call concurrent() on it if the handler can run beside itself";

    final Options options = new Options();
    Runner runner;
    private final Inbox inbox;
    /** Null if the processor only serves a loop. */
    private final Handler handler;
    private final Turns turns = new Turns();
    /** Running calls share it, so that {@link #close} can wait for them. */
    private final ReentrantReadWriteLock inUse = new ReentrantReadWriteLock();
    private final AtomicBoolean hasWarnedOfTurns = new AtomicBoolean();
    private volatile Retries retries;

    /** Takes a postgres:// or jdbc:postgresql:// URL, which can have libpq's parameters or the JDBC driver's. */
    public Processor(Inbox inbox, Handler handler, String databaseUrl) {
        this(inbox, handler, DatabaseUrl.dataSource(databaseUrl));
    }

    /**
     * Takes a connection for each transaction. It keeps them until it is closed, unless they come from a pool. Set the
     * driver's {@code loginTimeout}, or a worker can wait for a connection for ever.
     */
    public Processor(Inbox inbox, Handler handler, DataSource dataSource) {
        this(inbox, handler, new Pool(Objects.requireNonNull(dataSource, "dataSource")));
    }

    /** Uses the application's transactions, such as {@link SpringTransactions}. */
    public Processor(Inbox inbox, Handler handler, Transactions transactions) {
        Objects.requireNonNull(transactions, "transactions");
        this.inbox = Objects.requireNonNull(inbox, "inbox");
        this.handler = handler;
        this.runner = new Runner(inbox, options, new Calls(transactions, options));
    }

    /** A processor for a {@link Consumer}, with a URL. */
    public Processor(Inbox inbox, String databaseUrl) {
        this(inbox, null, databaseUrl);
    }

    /** A processor for a {@link Consumer}, with a data source. */
    public Processor(Inbox inbox, DataSource dataSource) {
        this(inbox, null, dataSource);
    }

    /** A processor for a {@link Consumer}, with the application's transactions. */
    public Processor(Inbox inbox, Transactions transactions) {
        this(inbox, null, transactions);
    }

    /** Sets for how long a deferred message is retried. The default is three days. */
    public Processor retryFor(Duration limit) {
        if (limit.isNegative() || limit.isZero()) {
            throw new IllegalArgumentException("retryFor must be positive");
        }
        options.retryFor = limit.compareTo(FOREVER) < 0 ? limit : FOREVER;
        return this;
    }

    /**
     * Names the queue whose messages {@link #process} receives, and the processor retries. The default is the
     * inbox's source. A {@link Consumer} uses the name of its own queue instead.
     */
    public Processor queue(String name) {
        if (name.getBytes(StandardCharsets.UTF_8).length > 255) {
            throw new IllegalArgumentException("the queue's name must have at most 255 bytes");
        }
        if (retries != null) {
            throw new IllegalStateException("set the queue before you start the processor");
        }
        runner = runner.forQueue(name);
        return this;
    }

    /**
     * Lets the retries, and calls of {@link #process} from several threads, run side by side, with a connection
     * each. Messages of one aggregate still take turns. A {@link Consumer} has {@link Consumer#workers} instead.
     */
    public Processor concurrent() {
        options.isConcurrent = true;
        return this;
    }

    /**
     * Sets how often a message without an aggregate is attempted before it is deferred, while the next one waits. This
     * does not apply to a {@link Consumer} with several workers. Outages do not count. The default is 8.
     */
    public Processor attempts(int limit) {
        if (limit < 1) {
            throw new IllegalArgumentException("attempts must be at least 1");
        }
        options.attempts = limit;
        return this;
    }

    /**
     * Sets the time limit of each call of the handler. The default is 60 seconds. At the limit, the library closes the
     * handler's connection and interrupts its thread, and the attempt has failed.
     */
    public Processor handlerTimeout(Duration limit) {
        if (limit.compareTo(Duration.ofMillis(1)) < 0 || limit.compareTo(LONGEST_TIMEOUT) > 0) {
            throw new IllegalArgumentException("handlerTimeout must be between 1 millisecond and 24 days");
        }
        options.handlerTimeout = limit;
        return this;
    }

    /** Sets the time limit of each SQL statement. The default is 30 seconds, and zero selects the handler's limit. */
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

    /** The inbox in which it claims the messages. */
    public Inbox inbox() {
        return inbox;
    }

    /**
     * Starts the thread that retries deferred messages, unless it is running. {@link #process} does that too, so
     * without this call, the retries wait for the first message after each restart.
     */
    public synchronized Processor start() {
        if (handler == null) {
            throw new IllegalStateException("this Processor has no handler: pass one to its constructor");
        }
        if (retries == null) {
            runner.reporter.metrics();
            retries = new Retries(runner, handler, this::warnOfStranded, this::afterFailedRetries);
            runner.calls.deadlines.workers = 1;
            retries.crew.start(1);
        }
        return this;
    }

    /**
     * Returns when the message may be acknowledged. Waits for as long as the database is unusable, because a
     * requeue would use up a delivery. It returns {@link Verdict#IN_PROGRESS} for a message that it has stored, and
     * waits while the storage is full.
     *
     * <p>The handler runs on this thread, so the method cannot return while the handler hangs.
     */
    public Verdict process(Message message) throws InterruptedException {
        start();
        return process(message, handler);
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    public void check() throws SQLException {
        runner.check(false);
    }

    /**
     * Stops the retries, waits for a running one and up to 30 seconds for calls of {@link #process}, and closes the
     * processor's own connections.
     */
    @Override
    public void close() {
        var stopped = stopRetries();
        try {
            if (stopped != null) {
                stopped.crew.join(options.handlerTimeout.plusSeconds(1));
            }
            if (inUse.getReadHoldCount() == 0 && inUse.writeLock().tryLock(30, TimeUnit.SECONDS)) {
                inUse.writeLock().unlock();
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        runner.calls.close();
    }

    /** Refuses a second handler, whose messages the first could retry. */
    void requireHandler(Handler other) {
        if (handler != null && handler != other) {
            throw new IllegalArgumentException("the Processor has another handler: leave that out of its constructor");
        }
    }

    /** Performs the steps of one message on this thread. */
    Verdict process(Message message, Handler call) throws InterruptedException {
        var job = new Job(message, null);
        Object turn = options.isConcurrent ? Claim.storableAggregate(message) : this;
        inUse.readLock().lockInterruptibly();
        try {
            if (!options.isConcurrent && turns.isTaken(turn) && !hasWarnedOfTurns.getAndSet(true)) {
                System.getLogger("postrider").log(Level.WARNING, TAKING_TURNS);
            }
            turns.await(turn);
            while (!job.isDone()) {
                TimeUnit.NANOSECONDS.sleep(job.due - System.nanoTime());
                runner.advance(List.of(job), call);
            }
        } catch (InterruptedException stop) {
            runner.abandon(List.of(job));
            throw stop;
        } finally {
            turns.leave(turn);
            inUse.readLock().unlock();
        }
        return job.verdict();
    }

    private void warnOfStranded() {
        if (runner.reporter.health.status().ready()) {
            runner.deferrals.warnOfStranded();
        }
    }

    private synchronized Retries stopRetries() {
        var stopped = retries;
        retries = null;
        if (stopped != null) {
            stopped.stop();
        }
        return stopped;
    }

    private void afterFailedRetries() {
        var failed = stopRetries();
        System.getLogger("postrider").log(Level.ERROR, "the retries have ended, and restart with the next message",
                failed == null ? null : failed.crew.failure());
    }
}
