package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static postrider.Subject.onWorkers;

import com.rabbitmq.client.Envelope;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.opentelemetry.sdk.trace.export.SpanExporter;
import java.lang.reflect.Proxy;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.channels.ClosedByInterruptException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;

/** The library among an application's threads, errors and tools. Needs DATABASE_URL, with the outbox and the inbox. */
@Timeout(120)
class ApplicationTest {
    private final DataSource source = DatabaseUrl.dataSource(System.getenv("DATABASE_URL"));
    private final Pool pool = new Pool(source);

    private static final class Unprintable extends RuntimeException {
        private static final long serialVersionUID = 1;

        @Override
        public String getMessage() {
            throw new Unprintable();
        }
    }

    @AfterEach
    void disconnect() {
        pool.close();
    }

    private static Processor processor(Transactions transactions) {
        return new Processor(new Inbox(UUID.randomUUID().toString()), transactions).attempts(1);
    }

    private static Message message(Object aggregate) {
        Map<String, Object> headers = Map.of("aggregate_type", "order", "aggregate_id", aggregate);
        return new Message(UUID.randomUUID().toString(), "placed", headers, "secret".getBytes());
    }

    /** Throws a checked exception without declaring it, as Kotlin does. */
    @SuppressWarnings("unchecked")
    private static <T extends Throwable> void raise(Throwable error) throws T {
        throw (T) error;
    }

    @Test
    void noErrorOfAHandlerOrAListenerEndsAWorker() throws Exception {
        for (var error : List.of(new InterruptedException(), new RuntimeException(new ClosedByInterruptException()),
                new StackOverflowError(), new NoClassDefFoundError(), new Throwable(), new Unprintable())) {
            Runnable misbehave = () -> {
                Thread.currentThread().interrupt();
                raise(error);
            };
            var processor = processor(pool).onOutcome((message, outcome, duration) -> misbehave.run());
            onWorkers(1, () -> {
                assertEquals(Verdict.IN_PROGRESS,
                        processor.process(message(1), (message, database) -> misbehave.run()));
                assertEquals(Verdict.PROCESS,
                        processor.process(message(2), (message, database) -> Thread.currentThread().interrupt()));
                assertFalse(Thread.interrupted());
            });
        }
    }

    @Test
    void aProcessorPassesOnOnlyTheInterruptOfItsCaller() throws Exception {
        var processor = processor(pool);
        assertEquals(Verdict.IN_PROGRESS, processor.process(message(1),
                (message, database) -> raise(new ExecutionException(new InterruptedException()))));
        assertThrows(InterruptedException.class, () -> processor.process(message(2), (message, database) -> {
            Thread.currentThread().interrupt();
            Thread.sleep(1);
        }));
    }

    @Test
    void callsTakeTurnsByDefault() throws Exception {
        var processor = processor(pool);
        var total = new AtomicInteger();
        Handler add = (message, database) -> {
            int read = total.get();
            Thread.sleep(50);
            total.set(read + 1);
        };
        onWorkers(4, () -> processor.process(message(UUID.randomUUID()), add));
        assertEquals(4, total.get());
    }

    @Test
    void concurrentCallsHaveTheirOwnConnectionsAndTakeTurnsWithinAnAggregate() throws Exception {
        var processor = processor(pool).concurrent();
        processor.check();
        var all = new CyclicBarrier(4);
        var sessions = new CopyOnWriteArrayList<String>();
        onWorkers(4, () -> processor.process(message(UUID.randomUUID()), (message, database) -> {
            sessions.addIfAbsent(new Query("select pg_backend_pid()").fetch(database)[0]);
            all.await();
        }));
        assertEquals(4, sessions.size());

        var running = new AtomicInteger();
        var seen = new CopyOnWriteArrayList<Integer>();
        onWorkers(4, () -> processor.process(message(1), (message, database) -> {
            running.incrementAndGet();
            Thread.sleep(50);
            seen.add(running.getAndDecrement());
        }));
        assertEquals(Collections.nCopies(4, 1), seen);
    }

    @Test
    void aRetryOfAConcurrentProcessorRunsBesideItsDeliveries() throws Exception {
        var processor = processor(pool).concurrent();
        processor.process(message(0), (message, database) -> raise(new IllegalStateException("down")));
        pool.run(new Query("update postrider.inbox_deferred set due_at = now() where consumer = ?",
                processor.inbox().consumer())::fetch);
        var both = new CyclicBarrier(2);
        var met = new AtomicInteger();
        Handler meet = (message, database) -> {
            both.await(30, TimeUnit.SECONDS);
            met.incrementAndGet();
        };
        var worker = new AtomicInteger();
        onWorkers(2, () -> {
            if (worker.getAndIncrement() == 0) {
                Subject.runDue(processor, meet);
            } else {
                processor.process(message(1), meet);
            }
        });
        assertEquals(2, met.get());
    }

    @Test
    void aBorrowedConnectionIsNeverSharedAndKeepsItsSettings() throws Exception {
        try (var connection = source.getConnection()) {
            var single = new Pool(new SingleConnectionDataSource(connection, true));
            single.run(database -> {
                var id = new Query("select pg_current_xact_id()");
                var before = id.fetch(database)[0];
                assertThrows(SQLException.class, () -> single.run(other -> { }));
                assertEquals(before, id.fetch(database)[0]);
            });
            assertTrue(connection.getAutoCommit());
        }
    }

    @Test
    void noPayloadIsInTheTextOfAStatement() throws Exception {
        var statements = new StringBuffer();
        var processor = processor(work -> pool.run(database -> work.run((Connection) Proxy.newProxyInstance(
                getClass().getClassLoader(), new Class<?>[] {Connection.class}, (proxy, method, arguments) -> {
                    statements.append(method.getName().equals("prepareStatement") ? arguments[0] : "");
                    return method.invoke(database, arguments);
                }))));
        var sent = message("secret");
        processor.process(sent, (message, database) -> {
            Outbox.emit(database, "order", 1, "paid", "\"secret\"");
            throw new IllegalStateException("secret");
        });
        var text = statements.toString();
        assertTrue(text.contains("inbox_defer(") && text.contains("emit("), text);
        assertFalse(Stream.of("secret", HexFormat.of().formatHex(sent.body()),
                Base64.getEncoder().encodeToString(sent.body())).anyMatch(text::contains), text);
    }

    @Test
    void pollingRecordsNoSpans() throws Exception {
        var recorded = new ArrayList<Boolean>();
        var test = Thread.currentThread();
        // Without a span processor, the SDK records nothing.
        var spans = SimpleSpanProcessor.create(SpanExporter.composite());
        try (var tracing = SdkTracerProvider.builder().addSpanProcessor(spans).build()) {
            var processor = processor(work -> {
                if (Thread.currentThread() == test) {
                    recorded.add(tracing.get("jdbc").spanBuilder("select").startSpan().isRecording());
                }
                pool.run(work);
            });
            processor.check();
            recorded.clear();
            Subject.runDue(processor, Subject.SUCCEED);
            processor.process(message(1), (message, database) -> { });
        }
        assertEquals(List.of(false, true, true), recorded); // The last transaction proves the commit.
    }

    /** A framework inspects the members of its beans, which loads every type that they name. */
    @Test
    void theOptionalDependenciesAreNotNeeded() throws Exception {
        var path = Stream.of(Outbox.class, Envelope.class, org.postgresql.Driver.class)
                .map(type -> type.getProtectionDomain().getCodeSource().getLocation()).toArray(URL[]::new);
        try (var loader = new URLClassLoader(path, ClassLoader.getPlatformClassLoader());
                var database = source.getConnection()) {
            for (var type : List.of(Consumer.class, Processor.class, Inbox.class, Testing.class)) {
                var alone = Class.forName(type.getName(), true, loader);
                assertEquals(type.getDeclaredMethods().length, alone.getDeclaredMethods().length);
                assertEquals(type.getDeclaredFields().length, alone.getDeclaredFields().length);
            }
            database.setAutoCommit(false);
            var emit = loader.loadClass("postrider.Outbox")
                    .getMethod("emit", Connection.class, String.class, Object.class, String.class, String.class);
            assertTrue(emit.invoke(null, database, "order", 1, "placed", "{}") instanceof UUID);
        }
    }
}
