package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The threads of the loop. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class ConsumerTest {
    private final List<String> outcomes = new ArrayList<>();
    private final Processor processor =
            new Processor(new Inbox(UUID.randomUUID().toString()), System.getenv("DATABASE_URL"))
                    .onOutcome((message, outcome, duration) -> outcomes.add(outcome));
    private final Consumer consumer = new Consumer(processor, new FakeBroker(), "fake");

    @Test
    void byDefaultTheHandlerSeesTheThreadLocalValuesOfTheCaller() throws Exception {
        var tenant = ThreadLocal.withInitial(() -> "default");
        var seen = new ArrayList<String>();
        tenant.set("acme");
        consumer.run((message, database) -> {
            seen.add(tenant.get());
            consumer.stop();
        });
        assertEquals(List.of("acme"), seen);
        assertEquals(List.of("process"), outcomes);
    }

    @Test
    void interruptingTheCallerEndsTheLoopAndCostsNoAttempt() {
        var caller = Thread.currentThread();
        assertThrows(InterruptedException.class, () -> consumer.run((message, database) -> {
            Background.THREADS.execute(caller::interrupt);
            Thread.sleep(60_000);
        }));
        assertEquals(List.of(), outcomes);
    }

    @Test
    void anotherErrorBesideAnInterruptEndsTheLoopAndIsAnAttempt() {
        var settled = new ArrayList<String>();
        consumer.onSettled((message, outcome) -> settled.add(outcome));
        assertThrows(InterruptedException.class, () -> consumer.run(ConsumerTest::timeOut));
        assertEquals(List.of("retry"), settled);
    }

    @Test
    void aProcessorStoresSuchAMessageAndPassesOnTheInterrupt() {
        try (processor) {
            assertThrows(InterruptedException.class,
                    () -> processor.process(Subject.message(), ConsumerTest::timeOut));
            assertThrows(InterruptedException.class, () -> processor.process(Subject.message(), (message, database) -> {
                Thread.currentThread().interrupt();
                throw RejectedException.poison("a bad row");
            }));
        }
        assertEquals(List.of("retry", "stopped"), outcomes);
    }

    @Test
    void aWrappedInterruptOrAStopCostsNoAttempt() {
        assertThrows(InterruptedException.class, () -> consumer.run((message, database) -> {
            Thread.currentThread().interrupt();
            throw new IllegalStateException(new InterruptedException());
        }));
        assertThrows(InterruptedException.class, () -> consumer.run((message, database) -> {
            consumer.stop();
            timeOut(message, database);
        }));
        assertEquals(List.of(), outcomes);
    }

    @Test
    void threadsThatTakeTurnsAreWarnedOnce() throws Exception {
        var warnings = new AtomicInteger();
        var logger = Logger.getLogger("postrider");
        logger.setFilter(line -> !line.getMessage().contains("concurrent()") || warnings.incrementAndGet() < 0);
        try (processor) {
            // The first handler keeps its turn until another thread is waiting.
            Subject.onWorkers(3, () -> processor.process(
                    new Message(UUID.randomUUID().toString(), new byte[0]), (message, database) -> {
                        while (warnings.get() == 0) {
                            Thread.sleep(10);
                        }
                    }));
        } finally {
            logger.setFilter(null);
        }
        assertEquals(1, warnings.get());
    }

    /** Fails like a handler that catches an interrupt and a timeout in one block. */
    private static void timeOut(Message message, Connection database) {
        Thread.currentThread().interrupt();
        throw new IllegalStateException(new TimeoutException());
    }

    @Test
    void withSeveralWorkersAHandlersInterruptOnlyFailsItsMessage() throws Exception {
        consumer.workers(2).onSettled((message, outcome) -> consumer.stop()).run((message, database) -> {
            Thread.currentThread().interrupt();
            Thread.sleep(60_000);
        });
        assertEquals("retry", outcomes.get(0));
    }
}
