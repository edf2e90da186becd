package postrider;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static postrider.Subject.FAIL;
import static postrider.Subject.FAILURE;

import java.io.StringReader;
import java.io.Writer;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.postgresql.PGConnection;
import org.postgresql.copy.CopyIn;
import org.postgresql.copy.CopyManager;
import org.postgresql.copy.CopyOperation;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import postrider.Subject.Kind;

/** What a handler leaves behind harms no other message. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class LeftoversTest {
    private static final String ROWS = "select generate_series(1, 100000)";
    private static final String COPY_IN = "copy imported from stdin";
    private static final String COPY_OUT = "copy (" + ROWS + ") to stdout";

    private static CopyManager prepareCopy(Connection database) throws SQLException {
        new Query("create temporary table imported (id integer) on commit drop").fetch(database);
        return database.unwrap(PGConnection.class).getCopyAPI();
    }

    @ParameterizedTest
    @FieldSource("postrider.Subject#KINDS")
    void anOpenCopyIsAnOrdinaryFailure(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (boolean reads : List.of(false, true)) {
                var leftovers = new ArrayList<CopyOperation>();
                Handler start = (message, database) -> {
                    var copies = prepareCopy(database);
                    leftovers.add(reads ? copies.copyOut(COPY_OUT) : copies.copyIn(COPY_IN));
                };
                assertEquals(FAILURE, subject.fateAfter((message, database) -> {
                    start.handle(message, database);
                    FAIL.handle(message, database);
                }));
                assertTrue(subject.fateAfter(start).contains("the handler has left a COPY open"));
                assertEquals(2, leftovers.size());
                assertEquals("committed", subject.fateAfter((message, database) -> {
                    for (var copy : leftovers) {
                        if (copy instanceof CopyIn in) {
                            assertThrows(SQLException.class, in::endCopy);
                        } else {
                            copy.cancelCopy(); // The request goes to the session that has ended.
                        }
                    }
                    var copies = prepareCopy(database);
                    copies.copyIn(COPY_IN, new StringReader("1\n"));
                    copies.copyOut("copy imported to stdout", Writer.nullWriter());
                }));
            }
        }
    }

    @Test
    void anOpenCopyOfAHookDoesNotBlockTheCommit() throws Exception {
        try (var subject = new Subject(Subject.SPRING)) {
            var fate = subject.fateAfter((message, database) -> {
                var copies = prepareCopy(database);
                TransactionSynchronizationManager.registerSynchronization(
                        SpringHooksTest.beforeCommit(() -> assertDoesNotThrow(() -> copies.copyIn(COPY_IN))));
            });
            assertTrue(fate.startsWith("org.springframework."), fate);
            assertEquals("committed", subject.fateAfter(Subject.SUCCEED));
        }
    }

    @ParameterizedTest
    @FieldSource("postrider.Subject#KINDS")
    void aCursorCannotBeReadInAnotherTransaction(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (var ending : List.of(FAIL, Subject.SUCCEED)) {
                var leftovers = new ArrayList<ResultSet>();
                assertEquals(ending == FAIL ? FAILURE : "committed", subject.fateAfter((message, database) -> {
                    var statement = database.prepareStatement(ROWS);
                    statement.setFetchSize(1);
                    leftovers.add(statement.executeQuery());
                    leftovers.get(0).next();
                    ending.handle(message, database);
                }));
                Handler readLate = (message, database) -> assertThrows(SQLException.class, leftovers.get(0)::next);
                assertEquals("committed", subject.fateAfter(readLate));
            }
        }
    }
}
