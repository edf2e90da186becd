package postrider;

import java.lang.System.Logger.Level;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Lets the hooks of a Spring transaction hear of a commit only when the server has confirmed it.
 *
 * <p>This is always the first hook, because none has a higher precedence, and Spring calls equal ones in the order of
 * their registration.
 */
final class SpringHooks implements TransactionSynchronization, PriorityOrdered {
    private final Connection database;
    private final DataSource source;
    private final CurrentCommit.Work work = CurrentCommit.get();
    private boolean isCommitted;
    /** Why the commit was not confirmed. */
    private SQLException refusal;

    SpringHooks(Connection database, DataSource source) {
        this.database = database;
        this.source = source;
    }

    /** Runs the commit of the current transaction, and throws only if it has failed or was not confirmed. */
    void around(Runnable commit) throws SQLException {
        if (TransactionSynchronizationManager.isSynchronizationActive()) {
            var hooks = removeAll();
            TransactionSynchronizationManager.registerSynchronization(this);
            hooks.forEach(hook -> TransactionSynchronizationManager.registerSynchronization(isolated(hook)));
            if (work != null) {
                work.beforeHooks(database);
            }
        }
        try {
            commit.run();
        } catch (RuntimeException | Error error) {
            if (refusal != null) {
                throw refusal;
            } else if (!isCommitted) {
                throw error;
            }
            logFailure(error); // This hook was registered during the commit.
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    /** Spring has called the {@code beforeCommit} of all hooks by now. */
    @Override
    public void beforeCompletion() {
        if (work != null) {
            work.afterHooks(database);
        }
    }

    @Override
    public void afterCommit() {
        try {
            if (work != null) {
                work.confirm(database, source);
            }
            isCommitted = true;
        } catch (SQLException error) {
            refusal = error;
            completeWith(error instanceof Proof.RolledBack ? STATUS_ROLLED_BACK : STATUS_UNKNOWN);
            throw new IllegalStateException(error); // Spring then skips the afterCommit of all other hooks.
        }
    }

    /** Has {@code afterCompletion} of each hook called with this status instead of Spring's. */
    private static void completeWith(int status) {
        var hooks = removeAll();
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int assumed) {
                TransactionSynchronizationUtils.invokeAfterCompletion(hooks, status);
            }
        });
    }

    private static List<TransactionSynchronization> removeAll() {
        var hooks = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        return hooks;
    }

    /** Keeps an exception in one {@code afterCommit} from skipping the others, which may be for other messages. */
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
                        logFailure(error);
                        return null;
                    }
                }));
    }

    private static void logFailure(Throwable error) {
        System.getLogger("postrider").log(Level.ERROR, "a hook failed after its message was committed",
                Redaction.of(Callbacks.readable(error)));
    }
}
