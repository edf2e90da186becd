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
 * Runs handlers in inbox transactions, through failures and database outages. It connects on first use, and is
 * thread-safe once configured. Calls from several threads take turns, unless {@link #concurrent} allows otherwise.
 *
 * <p>Inside a framework, call {@link #runDue} about once a second. Until its first call, the processor stores nothing
 * unless {@link #retryFor} is set, and {@link #process} retries or rejects a message by itself.
 */
public final class Processor implements AutoCloseable {
    /** A longer time could overflow PostgreSQL's interval, and would make no difference. */
    private static final Duration FOREVER = Duration.ofDays(36_500);

    private static final String TAKING_TURNS = "several threads share this Processor, and their calls of process()"
            + " take turns: call concurrent() on it if the handler can run beside itself";

    /** The calls of each kind take turns. A delivery may be waiting for a retry, so the database keeps them apart. */
    private enum Call { PROCESS, RUN_DUE }

    final Options options = new Options();
    Runner runner;
    private final Inbox inbox;
    private final Turns turns = new Turns();
    /** Running calls share it, so that {@link #close} can wait for them. */
    private final ReentrantReadWriteLock inUse = new ReentrantReadWriteLock();
    private final AtomicBoolean hasWarnedOfTurns = new AtomicBoolean();

    /** Takes a postgres:// or jdbc:postgresql:// URL. */
    public Processor(Inbox inbox, String databaseUrl) {
        this(inbox, DatabaseUrl.dataSource(databaseUrl));
    }

    /** Takes a connection for each transaction. It keeps them until it is closed, unless they come from a pool. */
    public Processor(Inbox inbox, DataSource dataSource) {
        this(inbox, new Pool(Objects.requireNonNull(dataSource, "dataSource")));
    }

    /** Uses the application's transactions, such as {@link SpringTransactions}. */
    public Processor(Inbox inbox, Transactions transactions) {
        Objects.requireNonNull(transactions, "transactions");
        this.inbox = Objects.requireNonNull(inbox, "inbox");
        this.runner = new Runner(inbox, options, new Calls(transactions, options));
    }

    /**
     * Sets for how long a deferred message is retried. The default is three days. A {@link Consumer} runs the retries
     * by itself. Inside a framework, this is a promise to call {@link #runDue}.
     */
    public Processor retryFor(Duration limit) {
        if (limit.isNegative() || limit.isZero()) {
            throw new IllegalArgumentException("retryFor must be positive");
        }
        options.retryFor = limit.compareTo(FOREVER) < 0 ? limit : FOREVER;
        options.runsRetries = true;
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

    /**
     * Lets calls of {@link #process} and {@link #runDue} from several threads run side by side, with a connection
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
     * requeue would use up a delivery. It returns {@link Verdict#IN_PROGRESS} for a message that it has stored, and
     * waits while the storage is full.
     *
     * @throws RejectedException if the message must be dead-lettered, because nothing would retry it
     */
    public Verdict process(Message message, Handler handler) throws InterruptedException {
        var job = new Job(message, null);
        Object turn = options.isConcurrent ? Claim.storableAggregate(message) : Call.PROCESS;
        inUse.readLock().lockInterruptibly();
        try {
            if (!options.isConcurrent && turns.isTaken(turn) && !hasWarnedOfTurns.getAndSet(true)) {
                System.getLogger("postrider").log(Level.WARNING, TAKING_TURNS);
            }
            turns.await(turn);
            while (!job.isDone()) {
                TimeUnit.NANOSECONDS.sleep(job.due - System.nanoTime());
                if (job.step.action() == Step.Action.WAIT && job.step.cause().kind() == Result.Kind.EARLY) {
                    turns.leave(turn); // Another caller may be waiting with the missing message.
                    turns.await(turn);
                }
                runner.advance(List.of(job), handler);
            }
            runner.warnOfStranded();
        } catch (InterruptedException stop) {
            if (job.step.action() == Step.Action.REJECT) {
                // The caller must learn that this was the last attempt, or the message would return for ever.
                Thread.currentThread().interrupt();
                return job.verdict();
            }
            runner.abandon(List.of(job));
            throw stop;
        } finally {
            turns.leave(turn);
            inUse.readLock().unlock();
        }
        return job.verdict();
    }

    /**
     * Retries the deferred messages that are due, one after another, and returns their number. Call it about once a
     * second. It may run while another thread is in {@link #process}. If the database is unusable, it logs that and
     * returns, unless it has already begun a retry.
     */
    public int runDue(Handler handler) throws InterruptedException {
        options.runsRetries = true;
        Object turn = options.isConcurrent ? null : Call.RUN_DUE;
        inUse.readLock().lockInterruptibly();
        try {
            turns.await(turn);
            runner.reporter.metrics();
            int count = new Retries(runner).runDue(handler);
            if (runner.reporter.health.status().ready()) {
                runner.warnOfStranded();
            }
            return count;
        } finally {
            turns.leave(turn);
            inUse.readLock().unlock();
        }
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    public void check() throws SQLException {
        runner.check(false);
    }

    /** Waits up to 30 seconds for running calls, and closes the processor's own connections. */
    @Override
    public void close() {
        try {
            if (inUse.getReadHoldCount() == 0 && inUse.writeLock().tryLock(30, TimeUnit.SECONDS)) {
                inUse.writeLock().unlock();
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        runner.calls.close();
    }
}
