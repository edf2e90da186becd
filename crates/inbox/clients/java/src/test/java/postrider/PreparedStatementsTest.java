package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;

import com.zaxxer.hikari.HikariDataSource;
import java.util.UUID;
import org.junit.jupiter.api.Test;
import org.postgresql.ds.PGSimpleDataSource;

/** An application's pool prepares statements on the server. Needs DATABASE_URL: a database with the inbox. */
class PreparedStatementsTest {
    /** The driver would send a prepared claim in two round trips. */
    @Test
    void theHandlersStatementIsPreparedAndTheClaimIsNot() throws Exception {
        var source = DatabaseUrl.dataSource(System.getenv("DATABASE_URL")).unwrap(PGSimpleDataSource.class);
        source.setPrepareThreshold(1);
        try (var pool = new HikariDataSource()) {
            pool.setDataSource(source);
            pool.setMaximumPoolSize(1);
            try (var processor = new Processor(new Inbox(UUID.randomUUID().toString()), Subject.spring(pool))) {
                processor.process(Subject.message(), (message, database) -> new Query("select 42").fetch(database));
            }
            try (var database = pool.getConnection()) {
                var count = "select count(*) from pg_prepared_statements where statement like ?";
                assertEquals("1", new Query(count, "select 42").fetch(database)[0]);
                assertEquals("0", new Query(count, "%inbox_claim%").fetch(database)[0]);
            }
        }
    }
}
