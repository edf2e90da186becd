package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.parallel.Execution;
import org.junit.jupiter.api.parallel.ExecutionMode;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Needs DATABASE_URL: a database with the inbox. The tests mostly wait, so they run side by side. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class DeadlinesTest {
    private static final String LONG_STATEMENT = "set local statement_timeout = 0; select pg_sleep(10)";

    private final HikariDataSource pool = new HikariDataSource();
    private final JdbcTemplate jdbc = new JdbcTemplate(pool);
    private final Transactions spring = new SpringTransactions(new JdbcTransactionManager(pool), pool);
    private final AtomicInteger calls = new AtomicInteger();
    private SilentProxy proxy;

    @BeforeEach
    void connect() throws Exception {
        proxy = new SilentProxy();
        pool.setDataSource(proxy.source);
        pool.setMaximumPoolSize(4);
    }

    @AfterEach
    void disconnect() throws Exception {
        pool.close();
        proxy.close();
    }

    /** Its deadline is six seconds, and a single failure rejects a message. */
    private static Processor processor(Transactions transactions) {
        return new Processor(new Inbox("deadlines"), transactions).attempts(1).statementTimeout(Duration.ofSeconds(1));
    }

    private void expectCalls(int count, Processor processor, Handler handler) throws InterruptedException {
        try (processor) {
            var message = new Message(UUID.randomUUID().toString(), new byte[0]);
            assertEquals(Verdict.PROCESS, processor.process(message, (received, database) -> {
                calls.incrementAndGet();
                handler.handle(received, database);
            }));
        }
        assertEquals(count, calls.get());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aCutDuringAStatementOfTheOrmCostsNoAttempt() throws Exception {
        pool.setConnectionInitSql("set role postrider_consumer"); // This hides the state of the pool's sessions.
        expectCalls(2, processor(spring), (message, database) -> {
            assertEquals(0, database.getNetworkTimeout());
            if (calls.get() == 1) {
                proxy.silence();
            }
            jdbc.execute("select 1");
        });
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aCutBeforeTheClaimOrTheCommitCostsNoAttempt() throws Exception {
        var processor = processor(new Pool(proxy.source));
        processor.check();
        proxy.silence();
        expectCalls(2, processor, (message, database) -> {
            if (calls.get() == 1) {
                proxy.silence();
            }
        });
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aCutBehindAWrapperThatSerializesItsCallsCostsNoAttempt() throws Exception {
        var source = new DelegatingDataSource(proxy.source) {
            @Override
            public Connection getConnection() throws SQLException {
                return (Connection) serialized(super.getConnection(), Connection.class, new Object());
            }
        };
        expectCalls(2, processor(new Pool(source)), (message, database) -> {
            if (calls.get() == 1) {
                proxy.silence();
            }
            Query.execute(database, "select 1");
        });
    }

    /** As in the AWS JDBC wrapper, every call but {@code abort} waits for the running statement. */
    private static Object serialized(Object target, Class<?> type, Object lock) {
        return Proxy.newProxyInstance(Loan.class.getClassLoader(), new Class<?>[] {type}, (self, method, arguments) -> {
            synchronized (method.getName().equals("abort") ? new Object() : lock) {
                try {
                    var result = method.invoke(target, arguments);
                    var returned = method.getReturnType();
                    return Statement.class.isAssignableFrom(returned) ? serialized(result, returned, lock) : result;
                } catch (InvocationTargetException error) {
                    throw error.getCause();
                }
            }
        });
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aFailureBeforeTheDeadlineKeepsItsOwnError() throws Exception {
        var job = new Job(Subject.message(), null);
        try (var processor = processor(spring)) {
            processor.runner.advance(List.of(job), (message, database) -> {
                proxy.silence();
                Subject.FAIL.handle(message, database);
            });
        }
        assertEquals(Result.Kind.LOST, job.result.kind());
        assertEquals(Subject.FAILURE, job.result.text());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aCutBeforeTheQuestionCostsNoAttempt() throws Exception {
        var caller = Thread.currentThread();
        var manager = new JdbcTransactionManager(pool) {
            private static final long serialVersionUID = 1;

            @Override
            protected void doCommit(DefaultTransactionStatus status) {
                super.doCommit(status);
                if (Thread.currentThread() == caller && calls.incrementAndGet() == 1) {
                    proxy.silence();
                }
            }
        };
        try (var processor = processor(new SpringTransactions(manager, pool))) {
            assertEquals(Verdict.DUPLICATE, processor.process(Subject.message(), Subject.SUCCEED));
        }
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aHandlerMayOutlastTheDeadline() throws Exception {
        expectCalls(1, processor(spring), (message, database) -> {
            Thread.sleep(8000);
            jdbc.execute(LONG_STATEMENT);
        });
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aPoolWithoutRoomForHeartbeatsDoesNotBreakALongStatement() throws Exception {
        pool.setMaximumPoolSize(1);
        expectCalls(1, processor(spring), (message, database) -> jdbc.execute(LONG_STATEMENT));
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aLongStatementSurvivesHeartbeatsThatCannotSeeIt() throws Exception {
        var caller = Thread.currentThread();
        Transactions withoutHeartbeats = work -> {
            if (Thread.currentThread() != caller) {
                throw new SQLException("permission denied for view pg_stat_activity", "42501");
            }
            spring.run(work);
        };
        var processor = processor(withoutHeartbeats);
        var reported = new CompletableFuture<String>();
        processor.runner.calls.watchdog.listeners.add(reported::complete);
        expectCalls(1, processor, (message, database) -> jdbc.execute(LONG_STATEMENT));
        assertTrue(reported.isDone());
        assertNull(processor.runner.calls.watchdog.problem());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aCommitHookIsNotJudged() throws Exception {
        pool.setMaximumPoolSize(1);
        var processor = processor(spring);
        var reported = new CompletableFuture<String>();
        processor.runner.calls.watchdog.listeners.add(reported::complete);
        expectCalls(1, processor, (message, database) ->
                TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                    @Override
                    public void afterCommit() {
                        jdbc.execute("select pg_sleep(10)");
                    }
                }));
        assertFalse(reported.isDone());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aShutdownEndsAnOverdueCommit() throws Exception {
        pool.setMaximumPoolSize(1); // No heartbeat can bring evidence.
        var consumer = new Consumer(processor(spring), new FakeBroker(), "fake");
        consumer.run((message, database) -> {
            calls.incrementAndGet();
            proxy.silence();
            consumer.stop();
        });
        assertEquals(1, calls.get());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aHeartbeatThatOutlastsItsProcessorClosesItsConnection() throws Exception {
        var caller = Thread.currentThread();
        var ofHeartbeat = new CompletableFuture<Connection>();
        var closed = new CompletableFuture<Void>();
        var source = new DelegatingDataSource(proxy.source) {
            @Override
            public Connection getConnection() throws SQLException {
                var connection = super.getConnection();
                if (Thread.currentThread() != caller) {
                    ofHeartbeat.complete(connection);
                    closed.join();
                }
                return connection;
            }
        };
        expectCalls(1, new Processor(new Inbox("deadlines"), source), (message, database) -> ofHeartbeat.get());
        closed.complete(null);
        for (int tries = 0; tries < 600 && !ofHeartbeat.get().isClosed(); tries++) {
            Thread.sleep(100);
        }
        assertTrue(ofHeartbeat.get().isClosed());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aWaitThatCannotBeEndedIsReported() throws Exception {
        var reported = new CompletableFuture<String>();
        var processor = processor(work -> {
            reported.join();
            spring.run(work);
        });
        processor.runner.calls.watchdog.listeners.add(reported::complete);
        expectCalls(1, processor, (message, database) -> { });
        assertTrue(reported.get().contains("has not answered for 6 s"));
    }
}
