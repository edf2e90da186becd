package postrider;

import java.util.Objects;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.DefaultTransactionDefinition;

/**
 * Runs handlers in Spring's transactions, which {@code JdbcTemplate}, repositories and {@code @Transactional}
 * methods then join. Every exception causes a rollback, checked or not. This class needs spring-jdbc.
 */
public final class SpringTransactions implements Transactions {
    /** Joining an outer transaction would acknowledge a message before its commit. */
    private static final TransactionDefinition NEW =
            new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_REQUIRES_NEW);

    private final PlatformTransactionManager manager;
    private final DataSource dataSource;

    /** Takes a transaction manager and the data source that it manages. */
    public SpringTransactions(PlatformTransactionManager manager, DataSource dataSource) {
        this.manager = Objects.requireNonNull(manager, "manager");
        this.dataSource = Objects.requireNonNull(dataSource, "dataSource");
    }

    @Override
    public void run(Work work) throws Exception {
        var status = manager.getTransaction(NEW);
        try {
            var connection = DataSourceUtils.getConnection(dataSource);
            if (connection.getAutoCommit()) {
                throw new IllegalStateException("the transaction manager does not manage this data source");
            }
            work.run(connection);
        } catch (Exception | Error error) {
            try {
                manager.rollback(status);
            } catch (RuntimeException lost) {
                error.addSuppressed(lost);
            }
            throw error;
        }
        manager.commit(status);
    }
}
