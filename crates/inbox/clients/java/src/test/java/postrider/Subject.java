package postrider;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.function.Function;
import javax.sql.DataSource;
import org.postgresql.PGConnection;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;

/** A processor whose commits a test can spoil. Needs DATABASE_URL: a database with the inbox. */
final class Subject implements AutoCloseable {
    static final DataSource PLAIN = DatabaseUrl.dataSource(System.getenv("DATABASE_URL"));
    static final Handler SUCCEED = (message, database) -> { };
    static final Handler FAIL = (message, database) -> {
        throw new IllegalStateException("a bad row");
    };
    static final String FAILURE = "java.lang.IllegalStateException: a bad row";

    static final Kind OWN = new Kind("own connections", it -> new Processor(it.inbox, it.source));
    static final Kind POOLED = new Kind("DataSource", it -> new Processor(it.inbox, it.pool));
    static final Kind HANDWRITTEN = Kind.of("handwritten", Subject::handwritten);
    static final Kind SPRING = Kind.of("Spring", Subject::spring);
    static final Kind WRAPPED = Kind.of("wrapped Spring", pool -> work -> spring(pool).run(work::run));
    static final List<Kind> KINDS = List.of(OWN, POOLED, HANDWRITTEN, SPRING, WRAPPED);

    /** A way to give a processor its transactions. */
    record Kind(String name, Function<Subject, Processor> create) {
        static Kind of(String name, Function<DataSource, Transactions> adapter) {
            return new Kind(name, it -> new Processor(it.inbox, adapter.apply(it.pool)));
        }

        @Override
        public String toString() {
            return name;
        }
    }

    final Inbox inbox = new Inbox(UUID.randomUUID().toString());
    /** It has one connection, so the question cannot get a second while the first is held. */
    final HikariDataSource pool = new HikariDataSource();
    final Processor processor;
    /** These statements run once, just before the driver's next commit. Their errors are ignored. */
    final List<Object> beforeCommit = new ArrayList<>();
    /** Each of these queries replaces one question. */
    final List<String> insteadOfQuestion = new ArrayList<>();
    /** For each question so far, whether it was asked in a transaction. */
    final List<Boolean> questions = new ArrayList<>();

    private final Thread test = Thread.currentThread();
    private final Connection observer = PLAIN.getConnection();
    private final DataSource source = new DelegatingDataSource(PLAIN) {
        @Override
        public Connection getConnection() throws SQLException {
            return intercepted(super.getConnection());
        }
    };

    Subject(Kind kind) throws SQLException {
        pool.setDataSource(source);
        pool.setMaximumPoolSize(1);
        processor = kind.create().apply(this).attempts(1);
    }

    static Transactions spring(DataSource pool) {
        return new SpringTransactions(new JdbcTransactionManager(pool), pool);
    }

    /** An application's own adapter, which knows nothing about the proof. The pool rolls back after an error. */
    static Transactions handwritten(DataSource pool) {
        return work -> {
            try (var database = pool.getConnection()) {
                database.setAutoCommit(false);
                work.run(database);
                database.commit();
            }
        };
    }

    /** Returns an entry of the table that all libraries share. */
    static Object table(String name) {
        try {
            var path = Path.of(System.getProperty("tables", "../../tests"), "commits.json");
            return ((Map<?, ?>) Json.read(Files.readString(path))).get(name);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    static List<Map<?, ?>> cases(String name) {
        return ((List<?>) table(name)).stream().<Map<?, ?>>map(row -> (Map<?, ?>) row).toList();
    }

    static List<List<?>> spoilers() {
        return cases("spoilers").stream().<List<?>>map(row -> (List<?>) row.get("statements")).toList();
    }

    static void spoil(Connection database, List<?> statements) {
        for (var sql : statements) {
            try (var statement = database.createStatement()) {
                statement.execute((String) sql);
            } catch (SQLException ignored) {
                // This is the application's mistake.
            }
        }
    }

    static Message message() {
        return new Message(UUID.randomUUID().toString(), new byte[0]);
    }

    /** Runs the due retries on this thread, and returns their number. */
    static int runDue(Processor processor, Handler handler) throws InterruptedException {
        return new Retries(processor.runner, handler, () -> { }, () -> { }).runDue();
    }

    /** Runs the work on several threads like those of a loop, and waits for them. */
    static void onWorkers(int count, Workers.Work work) throws InterruptedException {
        var crew = new Crew("test", work, () -> { }, () -> false);
        crew.start(count);
        crew.join(Duration.ofDays(1));
        crew.throwFailure();
    }

    static void await(Callable<Boolean> condition) throws Exception {
        while (!condition.call()) {
            Thread.sleep(10);
        }
    }

    /** Processes a new message. Returns "committed", the error with which it was stored, or "lost". */
    String fateAfter(Handler handler) throws Exception {
        var message = message();
        processor.process(message, handler);
        return fateOf(message);
    }

    String fateOf(Message message) throws SQLException {
        return new Query("""
                select coalesce(
                    (select last_error from postrider.inbox_deferred where consumer = name and message_id = wanted),
                    (select coalesce(last_error, 'committed') from postrider.inbox
                        where consumer = name and message_id = wanted),
                    'lost')
                from (select ?::text as name, ?::text as wanted) as asked""", inbox.consumer(), message.id())
                .fetch(observer)[0];
    }

    @Override
    public void close() throws SQLException {
        processor.close();
        pool.close();
        observer.close();
    }

    private Connection intercepted(Connection database) {
        var types = new Class<?>[] {Connection.class, PGConnection.class};
        return (Connection) Proxy.newProxyInstance(getClass().getClassLoader(), types, (proxy, method, arguments) -> {
            if (Thread.currentThread() == test) {
                intercept(database, method.getName(), arguments);
            }
            try {
                return method.invoke(database, arguments);
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        });
    }

    private void intercept(Connection database, String method, Object[] arguments) throws SQLException {
        if (method.equals("commit")) {
            spoil(database, beforeCommit);
            beforeCommit.clear();
        } else if (method.equals("prepareStatement") && arguments[0].toString().contains("pg_xact_status")) {
            questions.add(!database.getAutoCommit());
            if (!insteadOfQuestion.isEmpty()) {
                arguments[0] = insteadOfQuestion.remove(0) + " where ?::text is not null";
            }
        }
    }
}
