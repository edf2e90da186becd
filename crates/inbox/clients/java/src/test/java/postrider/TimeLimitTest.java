package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTimeout;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.springframework.transaction.support.TransactionSynchronizationManager.registerSynchronization;
import static postrider.Subject.await;

import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.parallel.Execution;
import org.junit.jupiter.api.parallel.ExecutionMode;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.transaction.support.TransactionSynchronization;
import postrider.Subject.Kind;

/** A handler that hangs stops nothing else. Needs DATABASE_URL: a database with the inbox. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TimeLimitTest {
    private static final Duration LIMIT = Duration.ofSeconds(2);
    private static final String TIMEOUT = "java.util.concurrent.TimeoutException: the handler has not returned within"
            + " 2 s: raise handlerTimeout if it needs longer";

    private final Inbox inbox = new Inbox(UUID.randomUUID().toString());
    private final List<String> outcomes = new CopyOnWriteArrayList<>();
    /** Its {@code join} ignores interrupts. */
    private final CompletableFuture<Void> hang = new CompletableFuture<>();

    @AfterEach
    void release() {
        hang.complete(null);
    }

    @ParameterizedTest
    @FieldSource("postrider.Subject#KINDS")
    @Execution(ExecutionMode.CONCURRENT)
    void aLateCallCannotCommitAndKeepsNoInterrupt(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            subject.processor.handlerTimeout(LIMIT);
            assertEquals(TIMEOUT, subject.fateAfter((message, database) -> Thread.sleep(60_000)));
            assertEquals(TIMEOUT, subject.fateAfter((message, database) -> busy(2050)));
            assertFalse(Thread.interrupted());
            assertEquals("committed", subject.fateAfter(Subject.SUCCEED));
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {1, 2})
    @Execution(ExecutionMode.CONCURRENT)
    void hungDeliveriesAndRetriesStopNeitherOtherAggregatesNorAShutdown(int workers) throws Exception {
        var consumer = consumer(new Pool(Subject.PLAIN), "hung", "hung too", "healthy").workers(workers);
        var run = start(consumer, (message, database) -> {
            if (aggregate(message).startsWith("hung")) {
                hang.join();
            }
        });
        await(() -> outcomes.contains("healthy process") && count("hung retry") >= 2);
        assertTimeout(Duration.ofSeconds(20), consumer::stop);
        int before = outcomes.size();
        if (workers == 1) {
            hang.complete(null); // The first call is on the thread of run.
        }
        run.get();
        assertEquals(before, outcomes.size());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void theCallerOfRunTakesItsPlaceBack() throws Exception {
        var names = IntStream.range(0, 20).mapToObj(String::valueOf).toArray(String[]::new);
        var consumer = consumer(new Pool(Subject.PLAIN), names);
        var threads = new CopyOnWriteArrayList<Thread>();
        var run = start(consumer, (message, database) -> {
            if (!Thread.currentThread().getName().contains("retry")) {
                threads.add(Thread.currentThread());
                Thread.sleep(aggregate(message).equals("0") ? 60_000 : 50);
            }
        });
        await(() -> outcomes.contains("19 process") && outcomes.contains("0 process"));
        consumer.stop();
        run.get();
        assertEquals(20, threads.size());
        assertEquals(threads.getFirst(), threads.getLast());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void eachHandlerOfABatchHasTheWholeLimit() throws Exception {
        var consumer = consumer(new Pool(Subject.PLAIN), "a", "b", "hung").batches(3, Duration.ofSeconds(10));
        var calls = new CopyOnWriteArrayList<String>();
        var run = start(consumer.workers(2), (message, database) -> {
            calls.add(aggregate(message));
            Thread.sleep(calls.size() < 3 ? 1200 : calls.size() == 3 ? 60_000 : 0);
        });
        await(() -> outcomes.size() == 4);
        consumer.stop();
        run.get();
        assertEquals(List.of("a", "b", "hung"), calls.subList(0, 3));
        assertEquals(List.of("a process", "b process", "hung process", "hung retry"),
                outcomes.stream().sorted().toList());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void manyStuckCallsMakeTheLoopUnreadyUntilTheyReturn() throws Exception {
        var names = IntStream.range(0, 12).mapToObj(String::valueOf).toArray(String[]::new);
        var consumer = consumer(new Pool(Subject.PLAIN), names).workers(4);
        var run = start(consumer, (message, database) -> hang.join());
        await(() -> "stuck".equals(consumer.status().reason()));
        assertTrue(consumer.status().detail().contains("calls of the handler have not returned"));
        hang.complete(null);
        await(() -> consumer.status().ready());
        consumer.stop();
        run.get();
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aHookBeforeTheCommitHasTheLimitToo() throws Exception {
        try (var subject = new Subject(Subject.SPRING)) {
            subject.processor.handlerTimeout(LIMIT);
            assertEquals(TIMEOUT, subject.fateAfter((message, database) ->
                    registerSynchronization(SpringHooksTest.beforeCommit(() -> busy(2500)))));
            assertFalse(Thread.interrupted());
        }
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aHookAfterTheCommitIsOnlyReported() throws Exception {
        var consumer = consumer(Subject.spring(Subject.PLAIN), "a");
        var wasInterrupted = new CompletableFuture<Boolean>();
        var run = start(consumer, (message, database) -> registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                hang.join();
                wasInterrupted.complete(Thread.interrupted());
            }
        }));
        await(() -> "stuck".equals(consumer.status().reason()));
        hang.complete(null);
        await(() -> consumer.status().ready() && outcomes.contains("a process"));
        consumer.stop();
        run.get();
        assertFalse(wasInterrupted.get());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aProcessorReplacesItsRetryWorker() throws Exception {
        var calls = new AtomicInteger();
        Handler handler = (message, database) -> {
            switch (calls.incrementAndGet()) {
                case 1 -> Subject.FAIL.handle(message, database);
                case 2 -> hang.join();
                default -> { }
            }
        };
        try (var processor = observed(new Processor(inbox, handler, Subject.PLAIN)).attempts(1)) {
            assertEquals(Verdict.IN_PROGRESS, processor.process(Subject.message()));
            await(() -> outcomes.size() == 3);
        }
        assertEquals(List.of("null retry", "null retry", "null process"), outcomes);
    }

    private Processor observed(Processor processor) {
        return processor.handlerTimeout(LIMIT)
                .onOutcome((message, outcome, duration) -> outcomes.add(aggregate(message) + " " + outcome));
    }

    private Consumer consumer(Transactions transactions, String... aggregates) {
        return new Consumer(observed(new Processor(inbox, transactions)), new FakeBroker(aggregates), "fake");
    }

    private long count(String outcome) {
        return outcomes.stream().filter(outcome::equals).count();
    }

    private static FutureTask<Void> start(Consumer consumer, Handler handler) {
        var run = new FutureTask<Void>(() -> {
            consumer.run(handler);
            return null;
        });
        Thread.ofPlatform().daemon().start(run);
        return run;
    }

    private static String aggregate(Message message) {
        return String.valueOf(message.headers().get("aggregate_id"));
    }

    /** Waits, and ignores interrupts. */
    private static void busy(long millis) {
        new CompletableFuture<Boolean>().completeOnTimeout(true, millis, TimeUnit.MILLISECONDS).join();
    }
}
