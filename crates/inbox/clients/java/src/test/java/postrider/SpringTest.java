package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Needs DATABASE_URL: a database with the inbox. */
class SpringTest {
    private final DataSource plain = DatabaseUrl.dataSource(System.getenv("DATABASE_URL"));

    private static Message message() {
        return new Message(UUID.randomUUID().toString(), new byte[0]);
    }

    private static Processor processor(DataSource source) {
        return new Processor(new Inbox("spring"), new SpringTransactions(new JdbcTransactionManager(source), source));
    }

    @Test
    void aFailingHookAffectsNoOtherMessage() throws Exception {
        for (int size : new int[] {1, 4}) {
            var jobs = Stream.generate(() -> new Job(message(), null)).limit(4).toList();
            var ran = new ArrayList<String>();
            Handler handler = (message, database) ->
                    TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                        @Override
                        public void afterCommit() {
                            if (ran.add(message.id()) && ran.size() == 2) {
                                throw new IllegalStateException("the hook failed");
                            }
                        }
                    });
            for (int start = 0; start < jobs.size(); start += size) {
                processor(plain).runner.advance(jobs.subList(start, start + size), handler);
            }
            assertEquals(jobs.stream().map(job -> job.message.id()).toList(), ran);
            assertEquals(Collections.nCopies(4, Verdict.PROCESS), jobs.stream().map(Job::verdict).toList());
        }
    }

    @Test
    void theIsolationLevelOfTheDataSourceIsKept() throws Exception {
        var serializable = new DelegatingDataSource(plain) {
            @Override
            public Connection getConnection() throws SQLException {
                var connection = super.getConnection();
                connection.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
                return connection;
            }
        };
        var levels = new ArrayList<String>();
        processor(serializable).process(message(),
                (message, database) -> levels.add(new Query("show transaction_isolation").fetch(database)[0]));
        assertEquals(List.of("serializable"), levels);
    }

    @Test
    void aConnectionOfAPoolIsGivenBackAfterEachTransaction() throws Exception {
        var taken = new ArrayList<Connection>();
        // Like a pool, this hands out proxies in place of the driver's connections.
        var proxies = new TransactionAwareDataSourceProxy(plain) {
            @Override
            public Connection getConnection() throws SQLException {
                taken.add(super.getConnection());
                return taken.get(taken.size() - 1);
            }
        };
        try (var processor = new Processor(new Inbox("spring"), proxies)) {
            assertEquals(Verdict.PROCESS, processor.process(message(), (message, database) -> { }));
            assertEquals(true, taken.get(0).isClosed());
        }
    }
}
