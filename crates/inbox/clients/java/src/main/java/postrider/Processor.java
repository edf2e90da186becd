package postrider;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Objects;
import java.util.UUID;
import javax.sql.DataSource;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

/**
 * Runs handlers in inbox transactions, through failures and database outages. It handles one message at a time on
 * one connection, which it opens on first use. It is thread-safe once configured.
 */
public final class Processor implements AutoCloseable {
    private static final Logger LOG = System.getLogger("postrider");

    private final Inbox inbox;
    private final DataSource dataSource;
    private int attempts = 8;
    private Duration earlyWait = Duration.ofSeconds(5);
    private int statementTimeoutMillis = 30_000;
    private Connection connection;

    /** Takes a postgres:// or jdbc:postgresql:// URL. */
    public Processor(Inbox inbox, String databaseUrl) {
        this(inbox, DatabaseUrl.dataSource(databaseUrl));
    }

    /** Keeps one connection of the data source until it is closed. */
    public Processor(Inbox inbox, DataSource dataSource) {
        this.inbox = Objects.requireNonNull(inbox, "inbox");
        this.dataSource = Objects.requireNonNull(dataSource, "dataSource");
    }

    /** Sets how often the handler may fail. Outages do not count. The default is 8. */
    public Processor attempts(int limit) {
        if (limit < 1) {
            throw new IllegalArgumentException("attempts must be at least 1");
        }
        attempts = limit;
        return this;
    }

    /** Sets how long a message waits for a missing predecessor. The default is 5 seconds. */
    public Processor earlyWait(Duration limit) {
        earlyWait = Objects.requireNonNull(limit, "earlyWait");
        return this;
    }

    /** Sets the time limit of each SQL statement. The default is 30 seconds, and zero disables it. */
    public Processor statementTimeout(Duration limit) {
        if (limit.isNegative() || limit.toDays() >= 24) {
            throw new IllegalArgumentException("statementTimeout must be between 0 and 24 days");
        }
        statementTimeoutMillis = (int) limit.toMillis();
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
        var outage = new Outage("cannot use the database");
        Instant earlyDeadline = null;
        while (true) {
            try {
                return attempt(message, handler);
            } catch (RejectedException rejection) {
                earlyDeadline = Objects.requireNonNullElse(earlyDeadline, Instant.now().plus(earlyWait));
                waitOrRethrow(message, rejection, earlyDeadline);
            } catch (SQLException error) {
                // These errors concern the message's own id or sequence number, so waiting does not help.
                boolean isPoison = connection != null && String.valueOf(error.getSQLState()).matches("22...|PR00[45]");
                close(); // After a failover, the same address may lead to another server.
                if (isPoison) {
                    throw RejectedException.poison(Query.describe(error));
                }
                outage.waitAfter(error);
            }
        }
    }

    /** Throws unless the database accepts a claim. The trial claim is rolled back. */
    public synchronized void check() throws SQLException {
        try {
            begin(inbox.claimQuery(new Message(UUID.randomUUID().toString(), new byte[0])));
            connection.rollback();
        } catch (SQLException error) {
            close();
            throw error;
        }
    }

    /** Waits for a running call and closes the connection. */
    @Override
    public synchronized void close() {
        try (var closing = connection) {
            connection = null;
            if (closing != null) {
                closing.rollback();
            }
        } catch (SQLException error) {
            LOG.log(Level.DEBUG, "the connection was already broken", error);
        }
    }

    private void waitOrRethrow(Message message, RejectedException rejection, Instant earlyDeadline)
            throws InterruptedException {
        if (rejection.reason() == RejectedException.Reason.EXHAUSTED && rejection.attempts() < attempts) {
            var line = message.id() + ": failure " + rejection.attempts() + ": " + rejection.getMessage();
            LOG.log(Level.WARNING, line, rejection.getCause());
            Outage.backoff(rejection.attempts(), 30_000);
        } else if (rejection.reason() == RejectedException.Reason.EARLY && Instant.now().isBefore(earlyDeadline)) {
            Thread.sleep(100);
        } else {
            throw rejection;
        }
    }

    /** Reports every handler failure as a rejection. The caller decides whether it is the last one. */
    private Verdict attempt(Message message, Handler handler) throws SQLException, InterruptedException {
        var verdict = begin(inbox.claimQuery(message))[0];
        if (!verdict.equals("process")) {
            connection.rollback();
            return Verdict.parse(verdict);
        }
        try {
            handler.handle(message, connection);
            // COMMIT would report no error in either case.
            if (connection.unwrap(BaseConnection.class).getTransactionState() != TransactionState.OPEN) {
                throw new IllegalStateException("the handler ignored an SQL error or ended the transaction");
            }
            connection.commit();
            return Verdict.PROCESS;
        } catch (InterruptedException stop) {
            close();
            throw stop;
        } catch (Exception | Error cause) {
            // If the connection was lost, this throws too, and the attempt is not counted.
            connection.rollback();
            return recordFailure(message, cause);
        }
    }

    private Verdict recordFailure(Message message, Throwable cause) throws SQLException {
        var text = Query.describe(cause);
        var row = begin(new Query("select attempts, extract(epoch from first_failed_at)::bigint"
                + " from postrider.inbox_record_failure(?, ?, ?, source => ?)",
                inbox.consumer(), message.id(), text, inbox.source()));
        connection.commit();
        if (row[0] == null) {
            return Verdict.DUPLICATE; // Another copy was completed in the meantime.
        }
        var reason = cause instanceof RejectedException own ? own.reason() : RejectedException.Reason.EXHAUSTED;
        var since = Instant.ofEpochSecond(Long.parseLong(row[1]));
        throw new RejectedException(reason, text, cause, Integer.parseInt(row[0]), since);
    }

    /** Starts a transaction with the query. SET LOCAL overrides the role's defaults and works through a pooler. */
    private String[] begin(Query query) throws SQLException {
        if (connection == null) {
            connection = dataSource.getConnection();
            // Detects a server that no longer answers at all.
            int networkTimeout = statementTimeoutMillis == 0 ? 0 : statementTimeoutMillis + 30_000;
            connection.setNetworkTimeout(Runnable::run, networkTimeout);
        }
        connection.setAutoCommit(false);
        return query.after("set transaction isolation level read committed read write;"
                + " set local statement_timeout = " + statementTimeoutMillis + "; set local lock_timeout = 0;"
                + " set local idle_in_transaction_session_timeout = 0;").fetch(connection);
    }
}
