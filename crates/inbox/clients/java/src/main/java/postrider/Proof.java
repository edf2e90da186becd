package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.Objects;
import java.util.regex.Pattern;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

/**
 * Asks PostgreSQL whether a transaction was committed, so that no adapter has to be trusted.
 *
 * <p>The server answers COMMIT in an aborted transaction with a rollback and no error, and the driver returns normally.
 * The first query of a transaction therefore also fetches a ticket, which names the transaction and the run of the
 * server. After the commit, the library asks what has become of that ticket.
 *
 * <p>The libraries of all languages use the same expressions, which are in crates/inbox/tests/commits.json.
 */
final class Proof {
    /**
     * Another server, or the same one after a crash, can give the id to another transaction. The crash of a single
     * process keeps the start time, but resets the statistics. Before version 15, reading those is slow.
     */
    private static final String SERVER_RUN = "concat(extract(epoch from pg_postmaster_start_time()), '/',"
            + " case when current_setting('server_version_num')::integer >= 150000"
            + " then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)";

    static final String TICKET = "concat(pg_current_xact_id(), ' ', " + SERVER_RUN + ")";
    private static final Pattern TICKET_FORMAT = Pattern.compile("\\d+ .*/.*");

    /** The answer "nested" means that the adapter has used a savepoint in the transaction of a test. */
    static final String QUESTION = "select case when split_part(ticket, ' ', 2) <> " + SERVER_RUN + " then 'unknown'"
            + " when split_part(ticket, ' ', 1) = pg_current_xact_id_if_assigned()::text then 'nested'"
            + " else pg_xact_status(split_part(ticket, ' ', 1)::xid8) end"
            + " from (select ?::text as ticket) as asked";

    /** The adapter has reported a commit, but the server has not committed. */
    static final class RolledBack extends SQLException {
        private static final long serialVersionUID = 1;

        RolledBack() {
            super("PostgreSQL rolled the transaction back instead of committing it: look for a callback or a cursor"
                    + " that ignores an SQL error, or rolls back, just before the commit", "40000");
        }
    }

    /** The server has not said whether it committed. This costs no attempt, and the next claim decides. */
    static final class UnknownOutcome extends SQLException {
        private static final long serialVersionUID = 1;

        UnknownOutcome(String reason) {
            super("cannot tell whether the transaction was committed: " + reason, "08007");
        }

        UnknownOutcome(Exception cause) {
            this(Query.describe(cause));
            initCause(cause);
        }
    }

    private volatile String ticket;
    /** Whether the commit still has to be proven. */
    private volatile boolean isNeeded;
    /** The adapter has repeated the work without ending the transaction. */
    private boolean isRepeated;

    /** Adds the ticket as a further column to the last statement of a query. */
    static Query withTicket(Query query) {
        var sql = query.sql();
        int last = sql.lastIndexOf(';') + 1;
        var extended = "select *, " + TICKET + " from (" + sql.substring(last) + ") as answer";
        return new Query(sql.substring(0, last) + extended, query.parameters());
    }

    /** Takes a row that ends with the ticket, and returns its other columns. A mock's row has no ticket. */
    String[] takeTicket(String[] row) {
        var last = row[row.length - 1];
        if (last == null || !TICKET_FORMAT.matcher(last).matches()) {
            return row;
        }
        isRepeated = last.equals(ticket);
        ticket = last;
        isNeeded = true;
        return Arrays.copyOf(row, row.length - 1);
    }

    /** Null unless the transaction has fetched one. */
    String ticket() {
        return ticket;
    }

    boolean isNeeded() {
        return isNeeded;
    }

    /** The verdict "duplicate" is the server's word about an earlier commit, unless this transaction made the claim. */
    void foundOnlyDuplicates() {
        isNeeded &= isRepeated;
    }

    String ask(Connection database) throws SQLException {
        return new Query(QUESTION, ticket).fetchFromPrimary(database)[0];
    }

    /**
     * Asks without the adapter, on a connection on which that has just committed, or on an idle one. The transaction
     * keeps a pooler from changing the server in the middle of the question.
     */
    String askQuickly(Connection database) throws SQLException {
        if (isInTransaction(database)) {
            return ask(database); // This is the transaction of a test, which must stay open.
        }
        boolean autoCommit = database.getAutoCommit();
        database.setAutoCommit(false);
        try {
            return ask(database);
        } finally {
            if (!database.isClosed()) {
                database.commit();
                database.setAutoCommit(autoCommit);
            }
        }
    }

    /** Throws unless the answer to the question allows an acknowledgement. */
    void accept(String answer) throws RolledBack, UnknownOutcome {
        var status = Objects.requireNonNullElse(answer, "unknown");
        switch (status) {
            case "committed", "nested" -> isNeeded = false;
            case "aborted" -> throw new RolledBack();
            default -> throw new UnknownOutcome("its status is " + status);
        }
    }

    /** Asks the driver, and sends no statement. */
    static boolean isInTransaction(Connection database) {
        try {
            return database.unwrap(BaseConnection.class).getTransactionState() != TransactionState.IDLE;
        } catch (SQLException | RuntimeException hidden) {
            return false;
        }
    }
}
