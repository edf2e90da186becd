package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.postgresql.ds.PGSimpleDataSource;

/** Needs DATABASE_URL: a fresh database with the outbox and the inbox. */
class HelpersTest {
    private final Message message = new Message("E-1", new byte[] {1});
    private final Message changed = new Message("E-1", new byte[] {2});
    private Connection db;

    @BeforeEach
    void connect() throws SQLException {
        db = DatabaseUrl.dataSource(System.getenv("DATABASE_URL")).getConnection();
    }

    @AfterEach
    void disconnect() throws SQLException {
        db.close();
    }

    @Test
    void emitJoinsTheTransaction() throws SQLException {
        db.setAutoCommit(false);
        var columns = Map.of("headers", "{\"tenant\": \"acme\"}", "aggregate_seq", 7, "occurred_at", Instant.now());
        var id = Outbox.emit(db, "order", 42, "placed", "[5]", columns);
        var row = new Query("select max(concat_ws(' ', aggregate_id, payload, headers ->> 'tenant', aggregate_seq))"
                + " from postrider.outbox where id = ?", id);
        assertEquals("42 [5] acme 7", row.fetch(db)[0]);
        db.rollback();
        assertNull(row.fetch(db)[0]);
    }

    @Test
    void writingOutsideATransactionIsRefused() {
        for (var call : List.<Executable>of(() -> Outbox.emit(db, "order", 42, "placed", "{}"),
                () -> Outbox.schedule(db, "order", 42, "idle", "{}", Instant.now()),
                () -> Outbox.cancel(db, "E-1"), () -> Outbox.cancelTimer(db, "order", 42, "idle"))) {
            assertRefused(IllegalStateException.class, "turn auto-commit off", call);
        }
    }

    @Test
    void emitTakesADueTimeAndCanBeCancelled() throws SQLException {
        db.setAutoCommit(false);
        var id = Outbox.emit(db, "order", 42, "due", "{}", Instant.ofEpochSecond(5_000_000_000L));
        var dueAt = new Query("select extract(epoch from due_at)::bigint from postrider.outbox where id = ?", id);
        assertEquals("5000000000", dueAt.fetch(db)[0]);
        db.commit();
        Outbox.cancel(db, id);
        assertEquals("t", new Query("select pg_current_xact_id_if_assigned() is not null").fetch(db)[0]);
    }

    @Test
    void aTimerIsReplacedAndCancelledByName() throws SQLException {
        db.setAutoCommit(false);
        var dueAt = Instant.ofEpochSecond(5_000_000_000L);
        var first = Outbox.schedule(db, "cart", 42, "idle", "{}", dueAt);
        var second = Outbox.schedule(db, "cart", 42, "other", "{}", dueAt, Map.of("name", "idle"));
        var cancelled = new Query("select string_agg(outbox_id, ' ' order by number) from postrider.cancellation"
                + " where outbox_id in (?, ?)", first, second);
        assertEquals(first.toString(), cancelled.fetch(db)[0]);
        Outbox.cancelTimer(db, "cart", 42, "idle");
        assertEquals(first + " " + second, cancelled.fetch(db)[0]);
    }

    @Test
    void aDueTimeCanBeADelay() throws SQLException {
        db.setAutoCommit(false);
        var delay = Duration.ofHours(30);
        var ids = List.of(Outbox.emit(db, "order", 42, "due", "{}", delay),
                Outbox.schedule(db, "order", 42, "due", "{}", delay));
        for (var id : ids) {
            var sql = "select round(extract(epoch from due_at - now()) / 3600) from postrider.outbox where id = ?";
            assertEquals("30", new Query(sql, id).fetch(db)[0]);
        }
        assertRefused(IllegalArgumentException.class, "a Duration",
                () -> Outbox.emit(db, "order", 42, "due", "{}", Map.of("due_at", 60)));
    }

    @Test
    void headersThatTheRelayWouldQuarantineAreRefused() throws SQLException {
        db.setAutoCommit(false);
        for (var headers : List.of("{\"CC\": 1}", "{\"\\u0042CC\": null}",
                "[]", "{", "{\"" + "é".repeat(128) + "\": 1}", "{\"a\": \"" + "x".repeat(1 << 20) + "\"}")) {
            assertRefused(IllegalArgumentException.class, "header",
                    () -> Outbox.emit(db, "order", 42, "placed", "{}", Map.of("headers", headers)));
        }
        for (var headers : List.of("null", " { } ", "{\"a\": {}}", "{\"CC\": [1]}",
                "{\"a\":\"[\\\"{\\n\",\"b\":-1.5e3,\"c\":true,\"postrider_d\":[]}")) {
            Outbox.emit(db, "order", 42, "placed", "{}", Map.of("headers", headers));
        }
    }

    @Test
    void anAggregateIdNeedsATextOfItsOwn() throws SQLException {
        record OrderId(int number) {}
        db.setAutoCommit(false);
        for (var id : List.of(new Object(), new byte[] {1}, new char[] {'1'})) {
            for (var call : List.<Executable>of(() -> Outbox.emit(db, "order", id, "placed", "{}"),
                    () -> Outbox.schedule(db, "order", id, "idle", "{}", Instant.now()),
                    () -> Outbox.cancelTimer(db, "order", id, "idle"))) {
                assertRefused(IllegalArgumentException.class, "pass a String", call);
            }
        }
        for (var id : List.of(new OrderId(7), UUID.randomUUID(), 7L)) {
            var event = Outbox.emit(db, "order", id, "placed", "{}");
            var stored = new Query("select aggregate_id from postrider.outbox where id = ?", event);
            assertEquals(id.toString(), stored.fetch(db)[0]);
        }
    }

    @Test
    void theConnectionOfAnEndedTransactionIsRefused() throws InterruptedException {
        var kept = new ArrayList<Connection>();
        try (var processor = new Processor(new Inbox("ended"), System.getenv("DATABASE_URL"))) {
            processor.process(message, (received, connection) -> kept.add(connection));
            var ended = kept.get(0);
            for (var call : List.<Executable>of(() -> new Inbox("other").claim(ended, message),
                    () -> Outbox.emit(ended, "order", 42, "placed", "{}"),
                    () -> Outbox.schedule(ended, "order", 42, "idle", "{}", Instant.now()),
                    () -> Outbox.cancel(ended, "E-1"), () -> Outbox.cancelTimer(ended, "order", 42, "idle"))) {
                assertRefused(SQLException.class, "the transaction has ended", call);
            }
        }
    }

    @Test
    void theTraceGoesFromEmitToTheHandler() throws SQLException, InterruptedException {
        db.setAutoCommit(false);
        var span = SpanContext.create("7".repeat(32), "8".repeat(16), TraceFlags.getSampled(), TraceState.getDefault());
        var scope = Span.wrap(span).makeCurrent();
        var id = Outbox.emit(db, "order", 42, "traced", "{}");
        scope.close();
        var parent = new Query("select traceparent from postrider.outbox where id = ?", id).fetch(db)[0];
        var seen = new ArrayList<String>();
        try (var processor = new Processor(new Inbox("traced"), System.getenv("DATABASE_URL"))) {
            processor.process(new Message("E-1", "", Map.of("traceparent", parent), new byte[0]),
                    (received, connection) -> seen.add(Span.current().getSpanContext().getTraceId()));
        }
        assertEquals(List.of(span.getTraceId()), seen);
    }

    @Test
    void recordsAndEnumsKeepTheirReleasedMembers() {
        var redelivered = new Message("E-1", "", Map.of("tenant", "acme"), new byte[0]).withRedelivered(true);
        assertEquals(5, Verdict.values().length);
        assertEquals(3, RejectedException.Reason.values().length);
        assertEquals(4, Message.class.getRecordComponents().length);
        assertEquals(Map.of("tenant", "acme"), redelivered.headers());
        assertTrue(redelivered.redelivered());
        assertFalse(message.redelivered());
    }

    @Test
    void claim() throws SQLException {
        var inbox = new Inbox("c");
        assertThrows(IllegalStateException.class, () -> inbox.claim(db, message));
        db.setAutoCommit(false);
        assertTrue(inbox.claim(db, message));
        assertFalse(inbox.claim(db, message));
        assertTrue(new Inbox("c", "other", false, false).claim(db, message));
        var mismatch = assertThrows(RejectedException.class, () -> inbox.claim(db, changed));
        assertEquals(RejectedException.Reason.MISMATCH, mismatch.reason());
        Map<String, Object> headers = Map.of("aggregate_type", "a", "aggregate_id", 1, "aggregate_seq", 2);
        var second = new Message("2", "", headers, new byte[0]);
        var early = assertThrows(RejectedException.class, () -> new Inbox("c", "", true, true).claim(db, second));
        assertEquals(RejectedException.Reason.EARLY, early.reason());
    }

    @Test
    void twoPhases() throws SQLException {
        var first = begin(message, Verdict.PROCESS);
        begin(message, Verdict.IN_PROGRESS);
        first.extend(db, Duration.ofMillis(1));
        new Query("select pg_sleep(0.002)").fetch(db);
        var second = begin(message, Verdict.RECONCILE);
        assertEquals("PR002", assertThrows(SQLException.class, () -> first.complete(db, null)).getSQLState());
        second.fail(db, new Error("\0 \udcff"));
        begin(message, Verdict.PROCESS).complete(db, "sent");
        begin(message, Verdict.DUPLICATE);
        assertThrows(RejectedException.class, () -> begin(changed, null));
        db.setAutoCommit(false);
        assertThrows(IllegalStateException.class, () -> begin(message, null));
    }

    @Test
    void urlsAreDecodedAndOverrideTheDefaults() {
        var source = (PGSimpleDataSource) DatabaseUrl.dataSource("postgres://u:a+b%40@db/shop?prepareThreshold=5");
        assertEquals("a+b@", source.getPassword());
        assertEquals(5, source.getPrepareThreshold());
    }

    @Test
    void badSettingsFailAtOnce() {
        assertThrows(IllegalArgumentException.class, () -> new Inbox(""));
        assertThrows(IllegalArgumentException.class, () -> DatabaseUrl.dataSource(null));
        var processor = new Processor(new Inbox("c"), "postgres://db/shop");
        assertThrows(IllegalArgumentException.class, () -> processor.retryFor(Duration.ZERO));
        assertThrows(IllegalArgumentException.class, () -> processor.handlerTimeout(Duration.ZERO));
        assertThrows(IllegalArgumentException.class, () -> processor.handlerTimeout(Duration.ofDays(25)));
        assertRefused(IllegalStateException.class, "no handler", () -> processor.process(message));
        var withHandler = new Processor(new Inbox("c"), Subject.FAIL, "postgres://db/shop");
        assertRefused(IllegalArgumentException.class, "another handler",
                () -> new Consumer(withHandler, new FakeBroker(), "orders").run(Subject.SUCCEED));
        assertThrows(IllegalArgumentException.class, () -> AmqpUrl.factories(""));
        assertRefused(IllegalArgumentException.class, "cacertfile", () -> AmqpUrl.factories("amqps://mq?cacertfile=a"));
        var consumer = new Consumer(processor, "amqp://mq", "orders");
        assertRefused(IllegalArgumentException.class, "at least 1", () -> consumer.partitions(0));
    }

    private static void assertRefused(Class<? extends Exception> type, String text, Executable call) {
        var message = assertThrows(type, call).getMessage();
        assertTrue(message.contains(text), message);
    }

    private Lease begin(Message of, Verdict expected) throws SQLException {
        var lease = new Inbox("mailer", "shop", false, false).begin(db, of, Duration.ofMinutes(1));
        assertEquals(expected, lease.verdict());
        return lease;
    }
}
