package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;

/**
 * The result of {@link Inbox#begin}. Its methods apply if the verdict is PROCESS or RECONCILE. They fail with
 * SQLSTATE PR002 once another worker has taken the message over.
 */
public record Lease(Verdict verdict, long fence, String consumer, String source, String messageId) {
    /** Records that the side effect happened. The outcome may be null. */
    public void complete(Connection database, String outcome) throws SQLException {
        update(database, "inbox_complete", outcome);
    }

    /** Records that the side effect certainly did not happen, so that it can be tried again. */
    public void fail(Connection database, Throwable error) throws SQLException {
        update(database, "inbox_fail", Query.describe(error));
    }

    /** Keeps the message for the given time from now. */
    public void extend(Connection database, Duration lease) throws SQLException {
        update(database, "inbox_extend", lease);
    }

    private void update(Connection database, String function, Object value) throws SQLException {
        var sql = "select postrider." + function + "(?, ?, ?, ?, source => ?)";
        new Query(sql, consumer, messageId, fence, value, source).fetchFromPrimary(database);
    }
}
