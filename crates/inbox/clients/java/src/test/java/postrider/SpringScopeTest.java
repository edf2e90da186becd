package postrider;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRES_NEW;
import static org.springframework.transaction.support.TransactionSynchronizationManager.registerSynchronization;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.UUID;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionTemplate;

/** An event is either committed or refused. Needs DATABASE_URL: a database with the outbox. */
@ParameterizedClass
@ValueSource(booleans = {false, true})
class SpringScopeTest {
    private final String type = UUID.randomUUID().toString();
    private final HikariDataSource pool = new HikariDataSource();
    private final JdbcTransactionManager manager = new JdbcTransactionManager(pool);
    private final JdbcTemplate jdbc = new JdbcTemplate(pool);

    SpringScopeTest(boolean autoCommit) {
        pool.setDataSource(Subject.PLAIN);
        pool.setMaximumPoolSize(2);
        pool.setAutoCommit(autoCommit);
    }

    @AfterEach
    void disconnect() {
        pool.close();
    }

    @Test
    void aListenerAfterTheCommitIsRefused() {
        inListener(() -> assertRefused(this::emit));
        inListener(() -> assertRefused(() -> in(PROPAGATION_REQUIRED, this::emit)));
        inListener(() -> {
            in(PROPAGATION_REQUIRED, () -> { }); // Spring now reports that no transaction is active.
            assertRefused(this::emit);
        });
        assertEquals(0, events());
    }

    @Test
    void theEventOfAnAfterCommitHookIsRolledBack() {
        in(PROPAGATION_REQUIRED, () -> registerSynchronization(afterCommit(this::emit)));
        assertEquals(0, events());
    }

    @Test
    void aScopeWithoutATransactionIsRefused() {
        in(PROPAGATION_NOT_SUPPORTED, () -> assertRefused(this::emit));
    }

    @Test
    void aNewTransactionOrTheTimeBeforeTheCommitIsAllowed() {
        Runnable emitInNew = () -> in(PROPAGATION_REQUIRES_NEW, () -> {
            registerSynchronization(afterCommit(this::events));
            in(PROPAGATION_REQUIRED, this::emit);
        });
        inListener(emitInNew);
        in(PROPAGATION_REQUIRED, () -> registerSynchronization(afterCommit(emitInNew)));
        in(PROPAGATION_REQUIRED, () -> registerSynchronization(SpringHooksTest.beforeCommit(this::emit)));
        manager.setTransactionSynchronization(JdbcTransactionManager.SYNCHRONIZATION_NEVER);
        in(PROPAGATION_REQUIRED, this::emit);
        assertEquals(4, events());
    }

    @Test
    void aListenerMayCommitAConnectionOfItsOwn() {
        inListener(() -> assertDoesNotThrow(() -> Subject.handwritten(pool).run(this::emit)));
        assertEquals(1, events());
    }

    private void emit() {
        jdbc.execute((ConnectionCallback<UUID>) this::emit);
    }

    private UUID emit(Connection database) throws SQLException {
        return Outbox.emit(database, type, 1, "placed", "{}");
    }

    private int events() {
        return jdbc.queryForObject("select count(*) from postrider.outbox where aggregate_type = ?", int.class, type);
    }

    private void in(int propagation, Runnable work) {
        new TransactionTemplate(manager, new DefaultTransactionDefinition(propagation))
                .executeWithoutResult(_ -> work.run());
    }

    /** Runs the work where Spring runs a {@code TransactionalEventListener}, but does not swallow its error. */
    private void inListener(Runnable work) {
        var task = new FutureTask<>(work, null);
        in(PROPAGATION_REQUIRED, () -> registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                task.run();
            }
        }));
        assertTrue(task.isDone());
        assertDoesNotThrow(() -> task.get());
    }

    private static TransactionSynchronization afterCommit(Runnable work) {
        return new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                work.run();
            }
        };
    }

    private static void assertRefused(Runnable work) {
        var message = assertThrows(IllegalStateException.class, work::run).getMessage();
        assertTrue(message.contains("@Transactional"), message);
    }
}
