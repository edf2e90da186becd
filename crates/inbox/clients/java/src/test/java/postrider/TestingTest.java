package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Date;
import java.util.List;
import java.util.Map;
import java.util.logging.Logger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Needs DATABASE_URL: a fresh database with the outbox and the inbox. Each test is rolled back. */
class TestingTest {
    private final Inbox inbox = new Inbox("worker");
    private final Handler write = (message, database) -> execute(database, "insert into effect values (1)");
    private Connection db;

    private static void execute(Connection database, String sql) throws SQLException {
        try (var statement = database.createStatement()) {
            statement.execute(sql);
        }
    }

    private String effects() throws SQLException {
        return new Query("select count(*) from effect").fetch(db)[0];
    }

    @BeforeEach
    void install() throws SQLException {
        db = DatabaseUrl.dataSource(System.getenv("DATABASE_URL")).getConnection();
        db.setAutoCommit(false);
        execute(db, "drop schema postrider cascade; create table effect (id text)");
        Testing.install(db);
    }

    @AfterEach
    void disconnect() throws SQLException {
        db.close();
    }

    @Test
    void anEventHasOneEffectUntilAReset() throws Exception {
        execute(db, "select postrider.schedule('cart', '1', 'left', '[]', now() + '1h') from generate_series(1, 2)");
        var events = Testing.emitted(db);
        assertEquals(List.of(true, false), events.stream().map(Testing.Event::cancelled).toList());
        var event = events.get(1);
        assertNotNull(event.dueAt());
        assertEquals("cart", event.message().headers().get("aggregate_type"));
        assertEquals(Verdict.PROCESS, Testing.deliver(db, inbox, event, write));
        assertEquals(Verdict.DUPLICATE, Testing.deliver(db, inbox, event, write));
        assertEquals("1", effects());
        Testing.reset(db);
        assertEquals(List.of(), Testing.emitted(db));
        assertEquals(Verdict.PROCESS, Testing.deliver(db, inbox, event, write));
    }

    @Test
    void aMessageHasTheRelaysPropertiesAndCausesTheHandlersEvents() throws Exception {
        execute(db, "select postrider.emit('order', '1', 'placed', '{}', correlation_id => 'C-1', occurred_at => at)"
                + " from unnest(array[to_timestamp(1700000000.9), to_timestamp(-1), 'infinity']) at");
        var times = new ArrayList<Date>();
        Testing.emitted(db).forEach(it -> times.add(it.message().properties().getTimestamp()));
        times.removeIf(it -> it == null);
        assertEquals(List.of(new Date(1_700_000_000_000L)), times);
        var cause = Testing.emitted(db).get(0);
        assertEquals("postrider", cause.message().properties().getAppId());
        Testing.deliver(db, inbox, cause, (message, database) -> Outbox.emit(database, "bill", 1, "sent", "{}"));
        var ids = new Query("select correlation_id, causation_id from postrider.outbox where event_type = 'sent'");
        assertEquals(List.of("C-1", cause.id().toString()), List.of(ids.fetch(db)));
    }

    @Test
    void aNestedHeaderIsAWarningInEmitAndAnErrorInATest() throws SQLException {
        var warnings = new ArrayList<String>();
        var logger = Logger.getLogger("postrider");
        logger.setFilter(line -> !warnings.add(line.getMessage()));
        try {
            Outbox.emit(db, "order", 1, "placed", "{}", Map.of("headers", "{\"postrider_dropped\": []}"));
            assertEquals(1, Testing.emitted(db).size());
            Outbox.emit(db, "order", 1, "placed", "{}", Map.of("headers", "{\"user\": {}}"));
        } finally {
            logger.setFilter(null);
        }
        assertEquals(List.of(EventChecks.describeNested("user")), warnings);
        var error = assertThrows(IllegalStateException.class, () -> Testing.emitted(db));
        assertEquals(warnings.get(0), error.getMessage().split(": ", 2)[1]);
    }

    @Test
    void resetDeletesDeferredMessages() throws SQLException {
        execute(db, "select postrider.inbox_defer('worker', 'E-1', '', '{}', '1 day')");
        Testing.reset(db);
        assertEquals("0", new Query("select count(*) from postrider.inbox_deferred").fetch(db)[0]);
    }

    @Test
    void resetNeedsOnlyTheInbox() throws SQLException {
        execute(db, "drop table postrider.outbox cascade");
        Testing.reset(db);
    }

    @Test
    void errorsAreThrownAtOnce() throws Exception {
        var message = new Message("E-1", new byte[] {1});
        assertThrows(AssertionError.class, () -> Testing.deliver(db, inbox, message, (delivered, database) -> {
            write.handle(delivered, database);
            throw new AssertionError("out of stock");
        }));
        assertEquals("0", effects());
        execute(db, "drop schema postrider cascade");
        assertThrows(IllegalStateException.class, () -> Testing.deliver(db, inbox, message, write));
    }
}
