package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.Named;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.parallel.Execution;
import org.junit.jupiter.api.parallel.ExecutionMode;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.postgresql.core.BaseConnection;
import postrider.Subject.Kind;

/** A batch is claimed before its handlers run. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class BatchesTest {
    static final List<Kind> KINDS = List.of(Subject.OWN, Subject.SPRING);

    /** The driver cannot tell from the server's answer that this has ended a transaction. */
    static final String REPLACE = "rollback and chain";
    static final List<Named<Transactions.Work>> REPLACEMENTS = List.of(
            Named.of("a statement", it -> it.createStatement().execute(REPLACE)),
            Named.of("two statements", it -> it.createStatement().execute("select 1; " + REPLACE)),
            Named.of("a prepared statement", it -> it.prepareStatement(REPLACE).executeUpdate()),
            Named.of("a callable statement", it -> it.prepareCall(REPLACE).execute()),
            Named.of("a batch of statements", it -> {
                var statement = it.createStatement();
                statement.addBatch(REPLACE);
                statement.executeBatch();
            }),
            Named.of("rollback", BatchesTest::replace),
            Named.of("unwrap", it -> replace(it.unwrap(BaseConnection.class))),
            Named.of("metadata", it -> replace(it.getMetaData().getConnection())),
            Named.of("a statement's unwrap", it -> it.createStatement().unwrap(Statement.class).execute(REPLACE)),
            Named.of("rows", it -> it.createStatement().executeQuery("select 1").getStatement().execute(REPLACE)),
            Named.of("an array", it -> {
                var rows = it.createStatement().executeQuery("select array[1]");
                rows.next();
                rows.getArray(1).getResultSet().getStatement().execute(REPLACE);
            }));

    private final List<Job> jobs = Stream.generate(() -> new Job(Subject.message(), null)).limit(3).toList();
    private final List<Message> calls = new ArrayList<>();

    @ParameterizedTest
    @FieldSource("KINDS")
    void aShutdownLeavesNoClaim(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            subject.processor.runner.attempt.isStopping = () -> calls.size() == 2;
            subject.processor.runner.advance(jobs, (message, database) -> calls.add(message));
            assertEquals(2, calls.size());
            for (var job : jobs) {
                assertEquals(Result.NONE, job.result);
                assertEquals("lost", subject.fateOf(job.message));
            }
        }
    }

    @ParameterizedTest
    @FieldSource("KINDS")
    void aShutdownDuringTheLastHandlerCommits(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            subject.processor.runner.attempt.isStopping = () -> calls.size() == 3;
            subject.processor.runner.advance(jobs, (message, database) -> calls.add(message));
            for (var job : jobs) {
                assertEquals("committed", subject.fateOf(job.message));
            }
        }
    }

    @ParameterizedTest
    @FieldSource("REPLACEMENTS")
    void noHandlerFollowsOneThatHasReplacedTheTransaction(Transactions.Work replacement) throws Exception {
        try (var subject = new Subject(Subject.OWN)) {
            subject.processor.runner.advance(jobs, (message, database) -> {
                calls.add(message);
                if (calls.size() == 2) {
                    replacement.run(database);
                }
            });
            assertEquals(2, calls.size());
            assertEquals(Result.Kind.POISON, jobs.get(1).result.kind());
            assertEquals(List.of(false, true, false), jobs.stream().map(job -> job.tried).toList());
        }
    }

    /** Together, the handlers are silent for longer than the server allows. */
    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void theTimesOfHandlersDoNotAddUp() throws Exception {
        try (var subject = new Subject(Subject.OWN)) {
            var many = Stream.generate(() -> new Job(Subject.message(), null)).limit(20).toList();
            subject.processor.handlerTimeout(Duration.ofSeconds(2)).runner
                    .advance(many, (message, database) -> Thread.sleep(210));
            assertEquals(Result.Kind.PROCESS, many.getLast().result.kind());
        }
    }

    @Test
    void onlyASingleQueryOrChangeOfDataIsPlain() {
        Map.of("select 1", true, "\n\tINSERT\ninto report values (1)", true, "with one as (select 1) table one", true,
                "select 1; rollback", false, "savepoint one", false, "/* select */ rollback", false,
                "select_by_name", false, "", false)
                .forEach((sql, expected) -> assertEquals(expected, PlainStatements.isPlain(sql), sql));
    }

    private static void replace(Connection database) throws SQLException {
        database.rollback();
        new Query("select 1").fetch(database);
    }
}
