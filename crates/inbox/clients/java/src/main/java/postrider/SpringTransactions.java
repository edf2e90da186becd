package postrider;

import java.sql.Connection;
import java.util.Objects;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Runs handlers in Spring's transactions, which {@code JdbcTemplate}, repositories and {@code @Transactional}
 * methods then join. Every exception causes a rollback, checked or not. This class needs spring-jdbc.
 */
public final class SpringTransactions implements Transactions {
    /** Joining an outer transaction would acknowledge a message before its commit. */
    private static final TransactionDefinition NEW =
            new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_REQUIRES_NEW);

    final DataSource dataSource;
    private final PlatformTransactionManager manager;

    /** Takes a transaction manager and the data source that it manages. */
    public SpringTransactions(PlatformTransactionManager manager, DataSource dataSource) {
        this.manager = Objects.requireNonNull(manager, "manager");
        this.dataSource = Objects.requireNonNull(dataSource, "dataSource");
    }

    @Override
    public void run(Work work) throws Exception {
        var status = manager.getTransaction(NEW);
        Connection connection;
        try {
            connection = DataSourceUtils.getConnection(dataSource);
            if (connection.getAutoCommit()) {
                throw new IllegalStateException("the transaction manager does not manage this data source");
            }
            work.run(connection);
        } catch (Exception | Error error) {
            Cleanup.after(error, () -> manager.rollback(status));
            throw error;
        }
        new SpringHooks(connection, dataSource).around(() -> manager.commit(status));
    }

    /** Flushes and clears the persistence context of JPA or Hibernate, which a batch's handlers would share. */
    @Override
    public void betweenHandlers() {
        for (var holder : TransactionSynchronizationManager.getResourceMap().values().toArray()) {
            // This class must load without spring-orm.
            if (holder.getClass().getName().startsWith("org.springframework.orm.")
                    && ClassUtils.hasMethod(holder.getClass(), "getEntityManager")) {
                var getter = ClassUtils.getMethod(holder.getClass(), "getEntityManager");
                var entities = ReflectionUtils.invokeMethod(getter, holder);
                ReflectionUtils.invokeMethod(ClassUtils.getMethod(getter.getReturnType(), "flush"), entities);
                ReflectionUtils.invokeMethod(ClassUtils.getMethod(getter.getReturnType(), "clear"), entities);
            }
        }
    }
}
