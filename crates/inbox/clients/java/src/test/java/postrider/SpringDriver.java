package postrider;

import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import java.sql.SQLException;
import java.util.concurrent.locks.LockSupport;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** The driver of the conformance suite for {@link SpringTransactions} on a HikariCP pool. */
public final class SpringDriver {
    static final String HANDLE = "select handle(?, ?, ?, ?, ?)";

    static DataSource pool() {
        var url = URI.create(System.getenv("DATABASE_URL"));
        var login = url.getUserInfo().split(":", 2);
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        pool.addDataSourceProperty("loginTimeout", "10");
        pool.setUsername(login[0]);
        pool.setPassword(login[1]);
        pool.setMaximumPoolSize(2 * Integer.parseInt(System.getenv("WORKERS")) + 1); // One is the neighbour's.;
        // tests/clients/conformance/poolers.rs describes this variable.
        var driver = System.getenv("POOLED_DRIVER");
        if (driver != null) {
            pool.addDataSourceProperty("prepareThreshold", "0");
            pool.addDataSourceProperty("preferQueryMode", driver.equals("simple") ? "simple" : "extended");
        }
        return "lazy".equals(driver) ? new LazyConnectionDataSourceProxy(pool) : pool;
    }

    static Object[] parameters(Message message) {
        return new Object[] {message.id(), message.type(), message.headers().get("tenant"), message.body(),
            message.properties().getCorrelationId()};
    }

    /** The neighbour that shares the pool. tests/clients/neighbour.rs describes what it prints. */
    private static void serveRequests(DataSource pool) {
        while (true) {
            try (var connection = pool.getConnection();
                    var statement = connection.createStatement();
                    var rows = statement.executeQuery("select serve_request(0.1)")) {
                rows.next();
                System.out.println("request stored " + rows.getInt(1));
            } catch (SQLException error) {
                System.out.println("request failed " + error.toString().replace('\n', ' '));
            }
            LockSupport.parkNanos(100_000_000);
        }
    }

    static void run(PlatformTransactionManager manager, DataSource pool, Handler handler) {
        var neighbour = new Thread(() -> serveRequests(pool));
        neighbour.setDaemon(true);
        neighbour.start();
        Driver.run(new Processor(Driver.INBOX, new SpringTransactions(manager, pool)), (message, database) -> {
            if (!"placed".equals(message.type())) {
                printAfterCommit("hook " + message.id());
            }
            handler.handle(message, database);
        });
    }

    private static void printAfterCommit(String line) {
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                System.out.println(line);
            }
        });
    }

    public static void main(String[] arguments) {
        var pool = pool();
        var jdbc = new JdbcTemplate(pool);
        run(new JdbcTransactionManager(pool), pool,
                (message, database) -> jdbc.queryForList(HANDLE, parameters(message)));
    }
}
