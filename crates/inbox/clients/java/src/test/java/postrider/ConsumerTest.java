package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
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
    void withSeveralWorkersAHandlersInterruptOnlyFailsItsMessage() throws Exception {
        processor.retryFor(Duration.ofDays(1));
        consumer.workers(2).onSettled((message, outcome) -> consumer.stop()).run((message, database) -> {
            Thread.currentThread().interrupt();
            Thread.sleep(60_000);
        });
        assertEquals("retry", outcomes.get(0));
    }
}
