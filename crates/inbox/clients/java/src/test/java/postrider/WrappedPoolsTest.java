package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import postrider.Subject.Kind;

/** Other threads borrow nothing through the wrapper of a pool. Needs DATABASE_URL: a database with the inbox. */
@Timeout(120)
class WrappedPoolsTest {
    /** Long enough for several ticks. */
    private static final long SLOW_MILLIS = 1000;

    static final List<Kind> LAZY = List.of(
            Kind.of("Spring", pool -> Subject.spring(lazy(pool))),
            Kind.of("two wrappers", pool -> Subject.handwritten(new TransactionAwareDataSourceProxy(lazy(pool)))),
            new Kind("DataSource", it -> new Processor(it.inbox, lazy(it.pool))));

    private static DataSource lazy(DataSource pool) {
        var lazy = new LazyConnectionDataSourceProxy(pool);
        // The proxy would otherwise borrow a connection to find these.
        lazy.setDefaultAutoCommit(true);
        lazy.setDefaultTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
        return lazy;
    }

    @ParameterizedTest
    @FieldSource("LAZY")
    void aFullPoolCostsNoMessageAndNoConnection(Kind kind) throws Exception {
        try (var subject = new Subject(kind)) {
            subject.pool.setMaximumPoolSize(3);
            var requests = borrowAll(subject);
            var fate = new FutureTask<>(() -> subject.fateAfter((message, database) -> Thread.sleep(100)));
            new Thread(fate).start();
            Thread.sleep(SLOW_MILLIS);
            for (var request : requests) {
                request.close();
            }
            assertEquals("committed", fate.get());
            borrowAll(subject); // This times out if a connection has leaked.
        }
    }

    /** As during a restart of the database, the pool has no connection and cannot open one. */
    @Test
    void refusedLoginsCostNoMessageAndNoConnection() throws Exception {
        try (var subject = new Subject(LAZY.get(0))) {
            var isUp = new AtomicBoolean();
            subject.pool.setMaximumPoolSize(3);
            subject.pool.setInitializationFailTimeout(-1);
            subject.pool.setDataSource(new DelegatingDataSource(Subject.PLAIN) {
                @Override
                public Connection getConnection() throws SQLException {
                    if (!isUp.get()) {
                        throw new SQLException("the database system is starting up", "57P03");
                    }
                    return super.getConnection();
                }
            });
            var fate = new FutureTask<>(() -> subject.fateAfter((message, database) -> Thread.sleep(100)));
            new Thread(fate).start();
            Thread.sleep(SLOW_MILLIS);
            isUp.set(true);
            assertEquals("committed", fate.get());
            borrowAll(subject); // This times out if a connection has leaked.
        }
    }

    /** A wrapper that chooses its connection by the calling thread would borrow one for any such call. */
    @Test
    void noOtherThreadCallsTheWrapper() throws Exception {
        Set<String> foreignCalls = ConcurrentHashMap.newKeySet();
        var confined = Kind.of("confined", pool -> work -> Subject.handwritten(pool).run(database -> {
            var worker = Thread.currentThread();
            work.run((Connection) Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {Connection.class},
                    (proxy, method, arguments) -> {
                        if (Thread.currentThread() != worker) {
                            foreignCalls.add(method.getName());
                        }
                        return method.invoke(database, arguments);
                    }));
        }));
        try (var subject = new Subject(confined)) {
            subject.processor.handlerTimeout(Duration.ofMillis(200));
            assertTrue(subject.fateAfter((message, database) -> Thread.sleep(60_000)).contains("handlerTimeout"));
            assertEquals(Set.of(), foreignCalls);
        }
    }

    @Test
    void aConnectionThatHasGoneBackIsNotAborted() throws Exception {
        try (var subject = new Subject(Subject.POOLED)) {
            WatchedConnection watched;
            try (var database = lazy(subject.pool).getConnection()) {
                watched = WatchedConnection.behind(database);
            }
            watched.abort();
            assertFalse(watched.driver().isClosed());
        }
    }

    private static List<Connection> borrowAll(Subject subject) throws SQLException {
        return List.of(subject.pool.getConnection(), subject.pool.getConnection(), subject.pool.getConnection());
    }
}
