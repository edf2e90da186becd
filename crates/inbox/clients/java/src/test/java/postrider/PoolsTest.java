package postrider;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration.ExceptionSorter;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.api.exceptionsorter.PostgreSQLExceptionSorter;
import io.agroal.api.security.NamePrincipal;
import io.agroal.api.security.SimplePassword;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.apache.commons.dbcp2.BasicDataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.parallel.Execution;
import org.junit.jupiter.api.parallel.ExecutionMode;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;
import org.postgresql.PGConnection;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;

/**
 * An application's pool gets back every connection that the library gives up. Needs DATABASE_URL: a database with the
 * inbox. The system property {@code pools} lists the pools, and {@code silences} says how often each goes silent.
 */
@Timeout(value = 300, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class PoolsTest {
    static final List<String> POOLS = List.of(System.getProperty("pools", "Agroal,PlainAgroal").split(","));
    private static final int SILENCES = Integer.getInteger("silences", 1);
    private static final int SIZE = 3;
    private static final Duration WAIT = Duration.ofSeconds(30);

    private SilentProxy proxy;
    private DataSource pool;

    @BeforeEach
    void connect() throws Exception {
        proxy = new SilentProxy();
    }

    @AfterEach
    void disconnect() throws Exception {
        proxy.close();
        if (pool instanceof AutoCloseable closeable) {
            closeable.close();
        }
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void silentConnectionsGoBack(String name) throws Exception {
        checkSilences(new Pool(open(name, proxy.source)));
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void silentConnectionsGoBackThroughSpring(String name) throws Exception {
        checkSilences(Subject.spring(open(name, proxy.source)));
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void silentConnectionsGoBackThroughAProxy(String name) throws Exception {
        checkSilences(new Pool(new LazyConnectionDataSourceProxy(open(name, proxy.source))));
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void connectionsThatFailTheirValidationGoBack(String name) throws Exception {
        try (var processor = processor(new Pool(open(name, proxy.source)))) {
            assertWholePoolIsAvailable(); // The pool now has idle connections.
            proxy.silence();
            processor.runner.calls.deadlines.distrustConnections();
            assertEquals(Verdict.PROCESS, processor.process(Subject.message(), Subject.SUCCEED));
            assertWholePoolIsAvailable();
        }
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void aConnectionToAStandbyGoesBack(String name) throws Exception {
        try (var processor = processor(new Pool(open(name, proxy.source)))) {
            assertThrows(SQLException.class, () -> processor.runner.calls.transact((database, watch) -> {
                throw new SQLException("cannot set transaction read-write mode during recovery", "0A000");
            }));
            assertEquals(Verdict.PROCESS, processor.process(Subject.message(), Subject.SUCCEED));
            assertWholePoolIsAvailable();
        }
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void aConnectionWithAnOpenCopyGoesBack(String name) throws Exception {
        try (var processor = processor(new Pool(open(name, proxy.source)))) {
            assertEquals(Verdict.IN_PROGRESS, processor.process(Subject.message(), (message, database) ->
                    database.unwrap(PGConnection.class).getCopyAPI().copyOut("copy (select 1) to stdout")));
            assertEquals(Verdict.PROCESS, processor.process(Subject.message(), Subject.SUCCEED));
            assertWholePoolIsAvailable();
        }
    }

    @ParameterizedTest
    @FieldSource("POOLS")
    @Execution(ExecutionMode.CONCURRENT)
    void theConnectionOfAHungHandlerGoesBackBeforeItReturns(String name) throws Exception {
        open(name, proxy.source);
        for (var transactions : List.of(new Pool(pool), Subject.spring(pool))) {
            try (var processor = processor(transactions).handlerTimeout(Duration.ofMillis(500))) {
                var wasWhole = new AtomicBoolean();
                assertEquals(Verdict.IN_PROGRESS, processor.process(Subject.message(), (message, database) -> {
                    assertThrows(InterruptedException.class, () -> Thread.sleep(60_000));
                    Subject.await(database::isClosed);
                    Thread.sleep(1000); // Agroal opens no connection for a caller that is already waiting.
                    assertWholePoolIsAvailable();
                    wasWhole.set(true);
                }));
                assertTrue(wasWhole.get());
                assertWholePoolIsAvailable();
            }
        }
    }

    /** Each time, the connection goes silent before the library's last statement, together with the idle ones. */
    private void checkSilences(Transactions transactions) throws Exception {
        try (var processor = processor(transactions)) {
            for (int round = 0; round < SILENCES; round++) {
                var calls = new AtomicInteger();
                assertEquals(Verdict.PROCESS, processor.process(Subject.message(), (message, database) -> {
                    if (calls.incrementAndGet() == 1) {
                        proxy.silence();
                    }
                }));
                assertEquals(2, calls.get());
                assertWholePoolIsAvailable();
            }
        }
    }

    /** Its deadline is six seconds, the server ends a silent session after five, and a failure stores a message. */
    private static Processor processor(Transactions transactions) {
        return new Processor(new Inbox("pools"), transactions).attempts(1).statementTimeout(Duration.ofSeconds(1))
                .handlerTimeout(Duration.ofSeconds(3));
    }

    /** Holds as many connections at once as the pool may have, and gives them back. */
    private void assertWholePoolIsAvailable() throws SQLException {
        var connections = new ArrayList<Connection>();
        while (connections.size() < SIZE) {
            connections.add(assertDoesNotThrow(() -> pool.getConnection(), "the pool has lost a connection"));
        }
        for (var connection : connections) {
            assertFalse(connection.isClosed());
            connection.close();
        }
    }

    private DataSource open(String name, PGSimpleDataSource source) throws SQLException {
        pool = switch (name) {
            case "Agroal" -> agroal(source, new PostgreSQLExceptionSorter()); // Quarkus sets this sorter.
            case "PlainAgroal" -> agroal(source, ExceptionSorter.emptyExceptionSorter());
            case "DBCP" -> dbcp(source);
            case "HikariCP" -> hikari(source);
            default -> throw new IllegalArgumentException("unknown pool " + name);
        };
        return pool;
    }

    private static DataSource agroal(PGSimpleDataSource source, ExceptionSorter sorter) throws SQLException {
        var settings = new AgroalDataSourceConfigurationSupplier();
        settings.connectionPoolConfiguration().maxSize(SIZE).acquisitionTimeout(WAIT).exceptionSorter(sorter)
                .connectionFactoryConfiguration().jdbcUrl(source.getUrl())
                .principal(new NamePrincipal(source.getUser()))
                .credential(new SimplePassword(Objects.toString(source.getPassword(), "")));
        return AgroalDataSource.from(settings);
    }

    private static DataSource dbcp(PGSimpleDataSource source) {
        var dbcp = new BasicDataSource();
        dbcp.setUrl(source.getUrl());
        dbcp.setUsername(source.getUser());
        dbcp.setPassword(source.getPassword());
        dbcp.setMaxTotal(SIZE);
        dbcp.setMaxWait(WAIT);
        // DBCP validates each connection that it lends, by default without a time limit.
        dbcp.setValidationQueryTimeout(Duration.ofSeconds(3));
        return dbcp;
    }

    private static DataSource hikari(PGSimpleDataSource source) {
        var hikari = new HikariDataSource();
        hikari.setDataSource(source);
        hikari.setMaximumPoolSize(SIZE);
        hikari.setConnectionTimeout(WAIT.toMillis());
        return hikari;
    }
}
