package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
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

/** Needs DATABASE_URL: a database with the inbox. The tests mostly wait, so they run side by side. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class DeadlinesTest {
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

    /** Its deadline is six seconds, the server ends a silent session after five, and a failure stores a message. */
    private static Processor processor(Transactions transactions) {
        return new Processor(new Inbox("deadlines"), transactions).attempts(1).statementTimeout(Duration.ofSeconds(1))
                .handlerTimeout(Duration.ofSeconds(3));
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

    private static void expectTimeout(Processor processor, Handler handler) throws InterruptedException {
        var job = new Job(Subject.message(), null);
        try (processor) {
            processor.attempts(2).runner.advance(List.of(job), handler);
        }
        assertEquals(Result.Kind.TIMED_OUT, job.result.kind());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void theTimeLimitEndsACutDuringAStatementOfTheOrm() throws Exception {
        expectTimeout(processor(spring), (message, database) -> {
            assertEquals(0, database.getNetworkTimeout());
            proxy.silence();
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
    void theTimeLimitEndsACutBehindAWrapperThatSerializesItsCalls() throws Exception {
        var source = new DelegatingDataSource(proxy.source) {
            @Override
            public Connection getConnection() throws SQLException {
                return (Connection) serialized(super.getConnection(), Connection.class, new Object());
            }
        };
        expectTimeout(processor(new Pool(source)), (message, database) -> {
            proxy.silence();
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
    void aHandlerMayOutlastTheDeadlineWithAPoolOfOne() throws Exception {
        pool.setMaximumPoolSize(1);
        expectCalls(1, processor(spring).handlerTimeout(Duration.ofSeconds(60)),
                (message, database) -> jdbc.execute("set local statement_timeout = 0; select pg_sleep(8)"));
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aSlowCommitIsReportedAndNotEnded() throws Exception {
        var processor = processor(spring);
        var reported = new CompletableFuture<String>();
        processor.runner.calls.deadlines.listeners.add(reported::complete);
        expectCalls(1, processor, (message, database) -> jdbc.execute("""
                create temporary table slow (id integer);
                create function pg_temp.slow() returns trigger language plpgsql
                    as 'begin perform pg_sleep(9); return null; end';
                create constraint trigger slow after insert on slow initially deferred
                    for each row execute function pg_temp.slow();
                insert into slow values (1)"""));
        assertTrue(reported.getNow("").contains("synchronous standby"));
        assertNull(processor.runner.calls.deadlines.problem());
    }

    @Test
    @Execution(ExecutionMode.CONCURRENT)
    void aShutdownEndsAnOverdueCommit() throws Exception {
        pool.setMaximumPoolSize(1); // The library cannot ask about the commit.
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
    void aWaitThatCannotBeEndedIsReported() throws Exception {
        var reported = new CompletableFuture<String>();
        var processor = processor(work -> {
            reported.join();
            spring.run(work);
        });
        processor.runner.calls.deadlines.listeners.add(reported::complete);
        expectCalls(1, processor, (message, database) -> { });
        assertTrue(reported.get().contains("has not answered for 6 s"));
    }
}
