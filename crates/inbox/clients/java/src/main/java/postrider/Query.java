package postrider;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Types;
import java.util.Objects;
import java.util.stream.Stream;
import org.postgresql.PGStatement;

/** An SQL statement that returns one row, with its parameters. */
record Query(String sql, Object... parameters) {
    /**
     * Marks each query, which Pgpool-II could otherwise send to a standby even inside a transaction. The libraries of
     * all languages mark the same statements. The cases are in crates/inbox/tests/commits.json.
     *
     * <p>The driver splits a text at its semicolons, and sends each statement as a message of its own.
     */
    static String onPrimary(String statements) {
        var parts = statements.split(";", -1);
        for (int i = 0; i < parts.length; i++) {
            var statement = parts[i].stripLeading();
            if (statement.startsWith("select") || statement.startsWith("with")) {
                parts[i] = "/*NO LOAD BALANCE*/ " + statement;
            }
        }
        return String.join(";", parts);
    }

    /** Prepends statements without parameters. They are sent in the same round trip, and their results are ignored. */
    Query after(String statements) {
        return new Query(statements + sql, parameters);
    }

    /**
     * The same query, which refuses an inbox that lacks the function with which the library claims. The server resolves
     * the name when it parses the query, so nothing runs on such an inbox.
     */
    Query onSupportedInbox() {
        return new Query(sql + " where 'postrider.inbox_claim_guarded'::regproc is not null", parameters);
    }

    /** The same query, which waits only briefly for a lock, because a handler in another process may hold that. */
    Query withLockTimeout() {
        return new Query("set local lock_timeout = '3s'; " + sql, parameters);
    }

    /** Like {@link #fetch}, for a query that a load balancer must not send to a standby. */
    String[] fetchFromPrimary(Connection database) throws SQLException {
        return new Query(onPrimary(sql), parameters).fetch(database);
    }

    /** Returns the columns as text. */
    String[] fetch(Connection database) throws SQLException {
        try (var statement = database.prepareStatement(sql)) {
            // A query with several statements must not be prepared on the server. The driver would then start a new
            // round trip before each statement that returns text.
            if (sql.contains(";") && statement.isWrapperFor(PGStatement.class)) {
                statement.unwrap(PGStatement.class).setPrepareThreshold(0);
            }
            for (int i = 0; i < parameters.length; i++) {
                if (parameters[i] instanceof byte[] bytes) {
                    statement.setBytes(i + 1, bytes);
                } else {
                    // PostgreSQL converts untyped text to the type that the function expects.
                    statement.setObject(i + 1, Objects.toString(parameters[i], null), Types.OTHER);
                }
            }
            String[] columns = null;
            for (boolean hasRows = statement.execute(); hasRows || statement.getUpdateCount() != -1;
                    hasRows = statement.getMoreResults()) {
                if (hasRows) {
                    columns = firstRow(statement.getResultSet());
                }
            }
            return columns;
        }
    }

    /** Runs statements that have no parameters, in one round trip. */
    static void execute(Connection database, String sql) throws SQLException {
        try (var statement = database.createStatement()) {
            statement.execute(onPrimary(sql));
        }
    }

    private static String[] firstRow(ResultSet rows) throws SQLException {
        rows.next();
        var columns = new String[rows.getMetaData().getColumnCount()];
        for (int i = 0; i < columns.length; i++) {
            columns[i] = rows.getString(i + 1);
        }
        return columns;
    }

    static String sqlState(Throwable error) {
        return causes(error).map(cause -> cause instanceof SQLException reported ? reported.getSQLState() : null)
                .filter(Objects::nonNull).findFirst().orElse("");
    }

    /** Whether PostgreSQL aborted the transaction for a serialization failure or a deadlock. */
    static boolean isConflict(Throwable error) {
        return sqlState(error).matches("40001|40P01");
    }

    /** Whether the connection was lost or could not be opened. */
    static boolean isDisconnection(Throwable error) {
        return sqlState(error).matches("08...|57P..");
    }

    /** Like {@link #isDisconnection}, but includes a server or a pool that has no connection to spare. */
    static boolean isAboutTheConnection(Throwable error) {
        return isDisconnection(error) || sqlState(error).matches("|53300");
    }

    /** Whether a statement has passed its statement timeout or its lock timeout. */
    static boolean isTimeout(Throwable error) {
        return sqlState(error).matches("57014|55P03");
    }

    /** Whether the server has ended the session, because its transaction was idle for too long. */
    static boolean isIdleTimeout(Throwable error) {
        return sqlState(error).equals("25P03");
    }

    /** Whether the database refused a message's own id or sequence number, so that waiting does not help. */
    static boolean isAboutTheMessage(Throwable error) {
        return sqlState(error).matches("22P0[25]|22021|22003|PR00[45]");
    }

    /** Whether the database's encoding cannot represent a parameter. */
    static boolean isUnrepresentable(Throwable error) {
        return sqlState(error).matches("22P05|22021");
    }

    /** Refuses a closed connection, such as that of a handler that has returned. It sends no statement. */
    static void requireOpen(Connection database) throws SQLException {
        if (database.isClosed()) {
            throw new SQLException(
                    "the transaction has ended: its connection was closed, or its handler has returned", "08003");
        }
    }

    static Stream<Throwable> causes(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(20);
    }

    /** The error's type and text, without row data, and without NULs, which PostgreSQL cannot store. */
    static String describe(Throwable error) {
        var type = error.getClass().getName();
        var text = Redaction.message(error);
        return (text == null ? type : error instanceof RejectedException ? text : type + ": " + text)
                .replace('\0', ' ');
    }
}
