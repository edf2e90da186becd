package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static postrider.Subject.FAIL;
import static postrider.Subject.FAILURE;
import static postrider.Subject.SUCCEED;
import static postrider.Subject.message;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import postrider.Subject.Kind;

/** A message is acknowledged only after a real commit. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class CommitsTest {
    static final List<Kind> ADAPTERS = List.of(Subject.HANDWRITTEN, Subject.SPRING, Subject.WRAPPED);

    static void assertRolledBack(String error) {
        assertTrue(error.contains("PostgreSQL rolled the transaction back instead of committing it"), error);
    }

    @ParameterizedTest
    @FieldSource("postrider.Subject#KINDS")
    void aSpoiledCommitLosesNoMessage(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (var spoiler : Subject.spoilers()) {
                var fate = subject.fateAfter((message, database) -> subject.beforeCommit.addAll(spoiler));
                if (kind == Subject.OWN || kind == Subject.POOLED) {
                    // The library has already committed, in the same message as its last statement.
                    assertEquals("committed", fate);
                    assertEquals(List.of(), subject.questions);
                } else {
                    assertRolledBack(fate);
                }
                var earlier = subject.fateAfter((message, database) -> Subject.spoil(database, spoiler));
                assertTrue(earlier.contains("PSQLException"), earlier);
            }
            assertEquals("committed", subject.fateAfter(SUCCEED));
        }
    }

    @ParameterizedTest
    @FieldSource("postrider.Subject#KINDS")
    void aMessageIsStoredAlthoughThatCommitIsSpoiled(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (var spoiler : Subject.spoilers()) {
                subject.beforeCommit.addAll(spoiler);
                assertEquals(FAILURE, subject.fateAfter(FAIL));
                assertEquals(List.of(), subject.beforeCommit);
            }
        }
    }

    @ParameterizedTest
    @FieldSource("ADAPTERS")
    void theNextClaimDecidesIfTheQuestionFails(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (boolean isSpoiled : List.of(false, true)) {
                var message = message();
                var calls = new AtomicInteger();
                subject.beforeCommit.addAll(isSpoiled ? List.of("select 1 / 0") : List.of());
                subject.insteadOfQuestion.add("select 'x'::integer"); // In a claim, this would stop the message.
                var verdict = subject.processor.process(message, (received, database) -> calls.incrementAndGet());
                assertEquals(isSpoiled ? Verdict.PROCESS : Verdict.DUPLICATE, verdict);
                assertEquals(isSpoiled ? 2 : 1, calls.get());
                assertEquals("committed", subject.fateOf(message));
            }
            assertEquals(3, subject.questions.size()); // The duplicate has needed none.
        }
    }

    @ParameterizedTest
    @FieldSource("ADAPTERS")
    void aSpoiledCommitSplitsABatch(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            var jobs = Stream.generate(() -> new Job(message(), null)).limit(2).toList();
            subject.beforeCommit.add("select 1 / 0");
            subject.processor.runner.advance(jobs, SUCCEED);
            assertTrue(jobs.stream().allMatch(job -> job.tried && job.result == Result.NONE));
        }
    }

    @Test
    void poisonBehindAnotherHandlerSplitsABatch() throws Exception {
        try (var subject = new Subject(Subject.OWN)) {
            var jobs = Stream.generate(() -> new Job(message(), null)).limit(2).toList();
            Handler handler = (message, database) -> {
                if (message.id().equals(jobs.get(1).message.id())) {
                    throw RejectedException.poison("no such order");
                }
            };
            subject.processor.runner.advance(jobs, handler);
            assertTrue(jobs.stream().allMatch(job -> job.result == Result.NONE));
            assertEquals(List.of(false, true), jobs.stream().map(job -> job.tried).toList());

            // Behind a duplicate, it is the first handler.
            subject.processor.process(jobs.get(0).message, handler);
            subject.processor.runner.advance(jobs, handler);
            assertEquals(Result.Kind.POISON, jobs.get(1).result.kind());
        }
    }

    @Test
    void anAdapterCannotHideAnError() throws Exception {
        var hidden = new ArrayList<Exception>();
        var swallowing = Kind.of("swallowing", pool -> work -> {
            try {
                Subject.handwritten(pool).run(work);
            } catch (Exception error) {
                hidden.add(error);
            }
        });
        try (var subject = new Subject(swallowing)) {
            assertEquals(FAILURE, subject.fateAfter(FAIL));
            var failsInCommit = new Query("create temporary table twice (id integer unique initially deferred);"
                    + " insert into twice values (1), (1)");
            assertRolledBack(subject.fateAfter((message, database) -> failsInCommit.fetch(database)));
            assertEquals(2, hidden.size());
        }
    }

    @Test
    void anAdapterMustRunTheWork() {
        try (var processor = new Processor(new Inbox("commits"), work -> { })) {
            assertTrue(assertThrows(SQLException.class, processor::check).getMessage().contains("without running"));
        }
    }

    @Test
    void anAdapterMayRepeatTheWork() throws Exception {
        for (boolean rollsBack : List.of(true, false)) {
            var repeating = Kind.of("repeating", pool -> work -> Subject.handwritten(pool).run(database -> {
                work.run(database);
                if (rollsBack) {
                    database.rollback();
                }
                work.run(database);
            }));
            try (var subject = new Subject(repeating)) {
                assertEquals("committed", subject.fateAfter(SUCCEED));
                subject.beforeCommit.add("rollback");
                var fate = subject.fateAfter(SUCCEED);
                if (rollsBack) {
                    assertRolledBack(fate);
                } else {
                    assertEquals("committed", fate); // The last run had called no handler, so none was blamed.
                }
            }
        }
    }

    @Test
    void theTestingHelperReportsASpoiledCommit() throws Exception {
        try (var subject = new Subject(Subject.SPRING)) {
            var spring = Subject.spring(subject.pool);
            subject.beforeCommit.add("select 1 / 0");
            assertRolledBack(assertThrows(SQLException.class,
                    () -> Testing.deliver(spring, subject.inbox, message(), SUCCEED)).getMessage());
            var message = message();
            try (var database = subject.pool.getConnection()) {
                assertEquals(Verdict.PROCESS, Testing.deliver(database, subject.inbox, message, SUCCEED));
            }
            assertEquals("committed", subject.fateOf(message));
        }
    }
}
