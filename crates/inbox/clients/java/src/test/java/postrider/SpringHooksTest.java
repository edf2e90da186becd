package postrider;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.springframework.transaction.support.TransactionSynchronizationManager.registerSynchronization;
import static postrider.CommitsTest.assertRolledBack;

import java.sql.Connection;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.function.Function;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.support.TransactionSynchronization;
import postrider.Subject.Kind;

/** Spring's hooks hear only of a real commit. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class SpringHooksTest {
    static final List<Kind> KINDS = List.of(Subject.SPRING, Subject.WRAPPED);

    /** The ways in which an action can run between the handler and the commit. */
    private static final List<Function<Runnable, TransactionSynchronization>> MOMENTS = List.of(
            SpringHooksTest::beforeCommit,
            SpringHooksTest::beforeCompletion,
            action -> beforeCommit(() -> registerSynchronization(beforeCompletion(action))));

    private final List<String> heard = new ArrayList<>();

    private class Listener implements TransactionSynchronization {
        @Override
        public void afterCommit() {
            heard.add("afterCommit");
        }

        @Override
        public void afterCompletion(int status) {
            heard.add(List.of("committed", "rolled back", "unknown").get(status));
        }
    }

    private final class FirstListener extends Listener implements PriorityOrdered {
        @Override
        public int getOrder() {
            return HIGHEST_PRECEDENCE;
        }
    }

    static TransactionSynchronization beforeCommit(Runnable action) {
        return new TransactionSynchronization() {
            @Override
            public int getOrder() {
                return HIGHEST_PRECEDENCE;
            }

            @Override
            public void beforeCommit(boolean readOnly) {
                action.run();
            }
        };
    }

    static TransactionSynchronization beforeCompletion(Runnable action) {
        return new TransactionSynchronization() {
            @Override
            public void beforeCompletion() {
                action.run();
            }
        };
    }

    private void addTwoListeners() {
        registerSynchronization(new Listener());
        registerSynchronization(new FirstListener());
    }

    private void expect(int times, String... calls) {
        var expected = new ArrayList<String>();
        for (var call : calls) {
            expected.addAll(Collections.nCopies(times, call));
        }
        assertEquals(expected, heard);
        heard.clear();
    }

    private Handler spoilingAt(Function<Runnable, TransactionSynchronization> moment, List<?> statements) {
        return (message, database) -> {
            var driver = database.unwrap(Connection.class);
            addTwoListeners();
            registerSynchronization(moment.apply(() -> {
                addTwoListeners();
                Subject.spoil(driver, statements);
            }));
        };
    }

    @ParameterizedTest
    @FieldSource("KINDS")
    void aCallbackThatIgnoresAnErrorCausesARollbackForAllHooks(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            for (var moment : MOMENTS) {
                for (var spoiler : Subject.spoilers()) {
                    assertRolledBack(subject.fateAfter(spoilingAt(moment, spoiler)));
                    expect(4, "rolled back");
                }
                assertEquals("committed", subject.fateAfter(spoilingAt(moment, List.of())));
                expect(4, "afterCommit", "committed");
            }
        }
    }

    @ParameterizedTest
    @FieldSource("KINDS")
    void theQuestionRunsInATransactionBeforeTheHooks(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            Handler listen = (message, database) -> addTwoListeners();
            assertEquals("committed", subject.fateAfter(listen));
            assertEquals(List.of(true), subject.questions);
            expect(2, "afterCommit", "committed");

            subject.insteadOfQuestion.add("select 'unknown'");
            assertEquals("committed", subject.fateAfter(listen));
            expect(2, "unknown");
        }
    }

    @ParameterizedTest
    @FieldSource("KINDS")
    void aHandlerAndItsHooksMayHaveTransactionsOfTheirOwn(Kind kind) throws Exception {
        Runnable audit = () -> assertDoesNotThrow(() -> Subject.spring(Subject.PLAIN).run(own -> addTwoListeners()));
        try (var subject = new Subject(kind)) {
            assertEquals("committed", subject.fateAfter((message, database) -> {
                audit.run();
                registerSynchronization(beforeCommit(audit));
            }));
            expect(2, "afterCommit", "committed", "afterCommit", "committed");
        }
    }
}
