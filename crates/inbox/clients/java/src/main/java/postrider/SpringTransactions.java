package postrider;

import java.lang.System.Logger.Level;
import java.lang.reflect.Proxy;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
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
        var committed = new AtomicBoolean();
        isolateHooks(committed);
        try {
            manager.commit(status);
        } catch (RuntimeException | Error error) {
            if (!committed.get()) {
                throw error;
            }
            logHookFailure(error); // This hook was registered during the commit.
        }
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

    /** Has the current transaction call the listener after its commit, before the application's hooks. */
    void beforeCommitHooks(Runnable listener) {
        if (TransactionSynchronizationManager.isSynchronizationActive()) {
            TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                @Override
                public int getOrder() {
                    return HIGHEST_PRECEDENCE;
                }

                @Override
                public void afterCommit() {
                    listener.run();
                }
            });
        }
    }

    /** Keeps an exception in one {@code afterCommit} from skipping the others, which may be for other messages. */
    private static void isolateHooks(AtomicBoolean committed) {
        if (!TransactionSynchronizationManager.isSynchronizationActive()) {
            return;
        }
        var hooks = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        hooks.forEach(hook -> TransactionSynchronizationManager.registerSynchronization(isolated(hook)));
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                committed.set(status == STATUS_COMMITTED);
            }
        });
    }

    private static TransactionSynchronization isolated(TransactionSynchronization hook) {
        var type = TransactionSynchronization.class;
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type},
                (proxy, method, arguments) -> {
                    try {
                        return ReflectionUtils.invokeMethod(method, hook, arguments);
                    } catch (RuntimeException | Error error) {
                        if (!method.getName().equals("afterCommit")) {
                            throw error;
                        }
                        logHookFailure(error);
                        return null;
                    }
                }));
    }

    private static void logHookFailure(Throwable error) {
        System.getLogger("postrider").log(Level.ERROR, "a hook failed after its message was committed",
                Callbacks.readable(error));
    }
}
