package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;

/** Needs DATABASE_URL. */
class RedactionTest {
    private static final String CARD = "4111-1111";
    private static final String PRIMARY = "new row for relation \"cards\" violates check constraint \"empty\"";

    @Test
    void aFailedBatchLeavesOnlyThePrimaryMessage() throws SQLException {
        var batch = failedBatch();
        assertTrue(batch.getMessage().contains(CARD));
        var quoting = new IllegalStateException("could not execute batch [" + batch.getMessage() + "]", batch);
        assertEquals("java.lang.IllegalStateException: " + PRIMARY, Query.describe(quoting));

        var own = new RuntimeException("cannot save the card", quoting);
        own.addSuppressed(failedBatch());
        var stack = new StringWriter();
        Redaction.of(own).printStackTrace(new PrintWriter(stack));
        var text = stack.toString();
        assertTrue(text.startsWith("java.lang.RuntimeException: cannot save the card"), text);
        assertTrue(text.contains("BatchUpdateException: " + PRIMARY) && text.contains("failedBatch"), text);
        assertFalse(text.contains(CARD), text);
    }

    @Test
    void anotherErrorIsLoggedAsItIs() {
        var error = new IllegalStateException("two\nlines", new SQLException("no connection"));
        assertSame(error, Redaction.of(error));
    }

    private static SQLException failedBatch() throws SQLException {
        try (var database = DatabaseUrl.dataSource(System.getenv("DATABASE_URL")).getConnection();
                var insert = database.prepareStatement("insert into cards values (?)")) {
            Query.execute(database, "create temporary table cards (number text constraint empty check (number = ''))");
            insert.setString(1, CARD);
            insert.addBatch();
            return assertThrows(SQLException.class, insert::executeBatch);
        }
    }
}
