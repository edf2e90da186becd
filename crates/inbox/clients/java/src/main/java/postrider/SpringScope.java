package postrider;

import static org.springframework.transaction.support.TransactionSynchronizationManager.getResourceMap;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isActualTransactionActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isSynchronizationActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.registerSynchronization;

import java.sql.Connection;
import org.springframework.core.PriorityOrdered;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Refuses an event on a connection that Spring holds, but will not commit. This class needs spring-jdbc.
 *
 * <p>While the hooks and listeners of a finished transaction run, its connection is still bound to the thread, with
 * auto-commit off. A {@code @Transactional} method even joins that transaction.
 */
final class SpringScope {
    private SpringScope() {}

    static void check(String function, Connection database) {
        if (getResourceMap().isEmpty()) {
            return;
        }
        boolean hasNoTransaction = isSynchronizationActive() && !isActualTransactionActive();
        var bound = hasNoTransaction || isAfterTransaction() ? boundHandle(database) : null;
        if (bound == null) {
            return;
        }
        var refusal = new IllegalStateException(function + " was called outside a Spring transaction or after its end,"
                + " so nothing would commit it: use @TransactionalEventListener(phase = BEFORE_COMMIT), or"
                + " @Transactional(propagation = REQUIRES_NEW)");
        if (hasNoTransaction || !isSynchronizationActive()) {
            throw refusal;
        }
        registerSynchronization(new CommitCheck(bound, refusal));
    }

    /** Spring records this nowhere but on the stack. */
    private static boolean isAfterTransaction() {
        var caller = TransactionSynchronizationUtils.class.getName();
        return StackWalker.getInstance().walk(frames -> frames
                .anyMatch(it -> it.getClassName().equals(caller) && it.getMethodName().startsWith("invokeAfter")));
    }

    /** Returns Spring's handle of the connection, or null if the connection is the application's own. */
    private static Connection boundHandle(Connection database) {
        var driver = WatchedConnection.driverOf(database);
        for (var resource : getResourceMap().values()) {
            if (resource instanceof ConnectionHolder holder && holder.getConnectionHandle() != null) {
                var handle = holder.getConnection();
                if (handle == database || driver != null && WatchedConnection.driverOf(handle) == driver) {
                    return handle;
                }
            }
        }
        return null;
    }

    /**
     * Spring does not show whether a hook has begun a new transaction or joined the finished one. In the second case,
     * the connection still has an open transaction when the scope ends. This runs before any other hook can open one.
     */
    private static final class CommitCheck implements TransactionSynchronization, PriorityOrdered {
        private final Connection database;
        private final IllegalStateException refusal;
        private boolean isChecked;

        CommitCheck(Connection database, IllegalStateException refusal) {
            this.database = database;
            this.refusal = refusal;
        }

        @Override
        public int getOrder() {
            return HIGHEST_PRECEDENCE;
        }

        @Override
        public void afterCommit() {
            isChecked = true;
            check();
        }

        /** A hook that is registered during {@code afterCommit} gets only this call. */
        @Override
        public void afterCompletion(int status) {
            if (!isChecked) {
                check();
            }
        }

        private void check() {
            if (Proof.isInTransaction(database)) {
                Cleanup.after(refusal, database::rollback); // Restoring auto-commit would commit the refused event.
                throw refusal;
            }
        }
    }
}
