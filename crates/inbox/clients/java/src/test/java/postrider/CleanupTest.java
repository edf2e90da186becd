package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.SpanProcessor;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.function.BiConsumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** A fault of the cleanup never replaces the handler's error. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class CleanupTest {
    /** The step that fails next, or null. */
    private volatile String armed;
    private int calls;

    static List<?> cases() throws Exception {
        var path = Path.of(System.getProperty("tables", "../../tests"), "cleanup.json");
        return (List<?>) ((Map<?, ?>) Json.read(Files.readString(path))).get("cases");
    }

    @BeforeEach
    void registerSdk() {
        var spans = observed(SpanProcessor.class, SpanProcessor.composite(), (method, arguments) -> {
            if (method.equals("onEnd")) {
                reach("span");
            }
        });
        GlobalOpenTelemetry.resetForTest();
        OpenTelemetrySdk.builder().setTracerProvider(SdkTracerProvider.builder().addSpanProcessor(spans).build())
                .buildAndRegisterGlobal();
    }

    @AfterEach
    void removeSdk() {
        GlobalOpenTelemetry.resetForTest();
    }

    @ParameterizedTest
    @MethodSource("cases")
    void theHandlersErrorIsStored(Map<?, ?> row) throws Exception {
        var source = observed(DataSource.class, Subject.PLAIN, (method, arguments) -> {
            if (method.equals("rollback")) {
                reach("rollback");
            } else if (arguments != null && String.valueOf(arguments[0]).contains("to savepoint postrider_guard")) {
                reach("examination");
            }
        });
        check(row, new Pool(source));
        check(row, Subject.spring(source));
    }

    @Test
    void aConnectionThatAHandlerLeavesInAutoCommitStaysUsable() throws Exception {
        try (var only = Subject.PLAIN.getConnection()) {
            var loader = getClass().getClassLoader();
            var lent = Proxy.newProxyInstance(loader, new Class<?>[] {Connection.class},
                    (proxy, method, arguments) -> method.getName().equals("close") ? null
                            : call(only, method, arguments));
            var pool = (DataSource) Proxy.newProxyInstance(loader, new Class<?>[] {DataSource.class},
                    (proxy, method, arguments) -> method.getName().equals("getConnection") ? lent
                            : call(Subject.PLAIN, method, arguments));
            try (var processor = new Processor(new Inbox(UUID.randomUUID().toString()), new Pool(pool))) {
                processor.retryFor(Duration.ofDays(1)).process(Subject.message(), (message, database) -> {
                    only.rollback();
                    only.setAutoCommit(true);
                    throw RejectedException.poison("a bad row");
                });
            }
            assertTrue(only.isValid(10));
        }
    }

    @Test
    void everyStepRunsAndTheFirstErrorIsThrown() {
        var first = new SQLException("a bad row");
        var second = new AssertionError("the cleanup is broken");
        var ran = new ArrayList<String>();
        List<Cleanup.Step<SQLException>> steps = List.of(() -> {
            throw first;
        }, () -> {
            throw second;
        }, () -> {
            throw first;
        }, () -> ran.add("last"));
        assertSame(first, assertThrows(SQLException.class, () -> Cleanup.runAll(steps)));
        assertEquals(List.of(second), List.of(first.getSuppressed()));
        assertEquals(List.of("last"), ran);
    }

    private void check(Map<?, ?> row, Transactions transactions) throws Exception {
        var inbox = new Inbox(UUID.randomUUID().toString());
        calls = 0;
        try (var processor = new Processor(inbox, transactions); var observer = Subject.PLAIN.getConnection()) {
            processor.attempts(1).retryFor(Duration.ofDays(1)).runner.reporter.reportTo(new Metrics() {
                @Override
                void handlerEnded(long nanos) {
                    reach("metrics");
                }
            });
            processor.process(Subject.message(), (message, database) -> {
                calls++;
                armed = (String) row.get("fault");
                throw row.get("error").equals("poison") ? RejectedException.poison("a bad row")
                        : new IllegalStateException("a bad row");
            });
            assertNull(armed);
            assertEquals(row.get("calls").toString(), String.valueOf(calls));
            var stored = new Query("select reason, last_error from postrider.inbox_deferred where consumer = ?",
                    inbox.consumer()).fetch(observer);
            assertEquals(row.get("reason"), stored[0]);
            assertTrue(stored[1].endsWith("a bad row"), stored[1]);
            assertEquals(Verdict.PROCESS, processor.process(Subject.message(), Subject.SUCCEED));
        }
    }

    private void reach(String step) {
        if (step.equals(armed)) {
            armed = null;
            throw new LinkageError("the cleanup is broken");
        }
    }

    /** Reports each call of the target, and of the connections and statements that it returns, before making it. */
    private static <T> T observed(Class<T> type, Object target, BiConsumer<String, Object[]> observer) {
        return type.cast(Proxy.newProxyInstance(CleanupTest.class.getClassLoader(), new Class<?>[] {type},
                (proxy, method, arguments) -> {
                    observer.accept(method.getName(), arguments);
                    if (method.getName().equals("isEndRequired")) {
                        return true;
                    }
                    var result = call(target, method, arguments);
                    var kind = method.getReturnType();
                    boolean isObserved = kind == Connection.class || kind == Statement.class;
                    return isObserved ? observed(kind, result, observer) : result;
                }));
    }

    private static Object call(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
