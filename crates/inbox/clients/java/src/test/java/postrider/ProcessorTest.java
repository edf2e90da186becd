package postrider;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.sdk.common.CompletableResultCode;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.opentelemetry.sdk.trace.export.SpanExporter;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Needs DATABASE_URL: a database with the outbox and the inbox. Each test has a consumer name of its own. */
@Timeout(120)
class ProcessorTest {
    private static final String URL = System.getenv("DATABASE_URL");
    private static final Duration DAY = Duration.ofDays(1);

    private final String name = UUID.randomUUID().toString();
    private final List<String> outcomes = new CopyOnWriteArrayList<>();
    private final List<String> handled = new CopyOnWriteArrayList<>();
    private final Processor processor = new Processor(new Inbox(name, "", true, false), URL)
            .onOutcome((message, outcome, duration) -> outcomes.add(message.id() + " " + outcome));
    private final Handler succeed = (message, database) -> handled.add(message.id());
    private final Handler fail = (message, database) -> {
        throw new IllegalStateException("down");
    };
    private Connection db;

    @BeforeEach
    void connect() throws SQLException {
        db = DatabaseUrl.dataSource(URL).getConnection();
    }

    @AfterEach
    void disconnect() throws SQLException {
        processor.close();
        db.close();
    }

    private static Message message(String id, Object seq) {
        var headers = new HashMap<String, Object>(Map.of("aggregate_type", "order", "aggregate_id", "42"));
        headers.put("aggregate_seq", seq);
        var properties = new BasicProperties.Builder().correlationId("C-" + id).build();
        return new Message(id, "placed", headers, new byte[] {1}, properties, new Envelope(1, false, "shop", "placed"));
    }

    private static Job job(String id, Object seq) {
        return new Job(message(id, seq), null);
    }

    private String stored(String columns) throws SQLException {
        return new Query("select string_agg(concat_ws(' ', " + columns + "), ', ' order by number)"
                + " from postrider.inbox_deferred where consumer = ?", name).fetch(db)[0];
    }

    /** Skips the pause before the next retry. The time stays ahead of the processor's bookmark. */
    private int runDue(Handler handler) throws Exception {
        new Query("update postrider.inbox_deferred set due_at = now() where consumer = ? and state = 'retrying'", name)
                .fetch(db);
        return Subject.runDue(processor, handler);
    }

    @Test
    void aFailedMessageIsDeferredAndItsAggregateWaits() throws Exception {
        processor.queue("orders");
        var seen = new ArrayList<String>();
        var redelivered = message("1", 1).withRedelivered(true);
        assertEquals(Verdict.IN_PROGRESS, processor.process(redelivered, (message, database) -> {
            seen.add(Driver.dump(message));
            message.headers().clear();
            message.body()[0] = 2;
            fail.handle(message, database);
        }));
        assertEquals(Verdict.IN_PROGRESS, processor.process(message("2", 2), succeed));
        assertEquals("1 orders retrying java.lang.IllegalStateException: down, 2 orders blocked",
                stored("message_id, queue, state, last_error"));
        assertEquals(2, runDue((message, database) -> seen.add(Driver.dump(message))));
        assertEquals(seen.get(0), seen.get(1));
        assertEquals(Verdict.DUPLICATE, processor.process(message("1", 1), succeed));
        assertEquals(List.of("1 retry", "2 deferred", "1 process", "2 process", "1 duplicate"), outcomes);
        assertEquals(0, runDue(succeed));
    }

    @Test
    void aProcessorRetriesWithItsOwnHandlerUntilItIsClosed() throws Exception {
        var isDown = new AtomicBoolean(true);
        Function<String, Processor> named = work -> new Processor(new Inbox(name), (message, database) -> {
            (isDown.get() ? fail : succeed).handle(new Message(work + " " + message.id(), message.body()), database);
        }, URL).queue(work).attempts(1);
        try (var charges = named.apply("charge"); var refunds = named.apply("refund")) {
            assertEquals(Verdict.IN_PROGRESS, refunds.process(new Message("1", new byte[0])));
            assertEquals(Verdict.IN_PROGRESS, charges.process(new Message("2", new byte[0])));
            assertThrows(IllegalStateException.class, () -> charges.queue("other"));
        }
        isDown.set(false);
        try (var _ = named.apply("charge").start()) {
            Subject.await(() -> "1".equals(stored("message_id")));
        }
        assertEquals(List.of("charge 2"), handled);
        try (var _ = named.apply("refund").start()) {
            Subject.await(() -> stored("message_id") == null);
        }
        assertEquals(List.of("charge 2", "refund 1"), handled);
    }

    @Test
    void anUnusableNumberOrMalformedPropertiesStopARetry() throws Exception {
        assertEquals(Verdict.IN_PROGRESS, processor.process(message("1", 0), succeed));
        new Query("select postrider.inbox_retry(number) from postrider.inbox_deferred where consumer = ?", name)
                .fetch(db);
        new Query("select postrider.inbox_defer(?, '2', '', '[', '1 day')", name).fetch(db);
        assertEquals(2, Subject.runDue(processor, succeed));
        assertEquals("1 stopped poison, 2 stopped poison", stored("message_id, state, reason"));
        assertEquals(List.of(), handled);
    }

    @Test
    void retriesRunWhileProcessWaitsForRoom() throws Exception {
        new Query("insert into postrider.inbox_limit (consumer, messages) values (?, 1)", name).fetch(db);
        processor.process(message("1", 1), fail);
        var waiting = new FutureTask<>(() -> processor.process(message("2", 2), succeed));
        new Thread(waiting).start();
        while (!"full".equals(processor.runner.reporter.health.status().reason())) {
            Thread.sleep(10);
        }
        // The waiting call repeats its store, and the retries skip the aggregate while that has locked it.
        while (runDue(succeed) == 0) {
            Thread.sleep(10);
        }
        // The message is stored, or held and then handled directly.
        assertTrue(Set.of(Verdict.IN_PROGRESS, Verdict.PROCESS).contains(waiting.get()));
        runDue(succeed);
        assertEquals(List.of("1", "2"), handled);
    }

    /** Runs a batch of two messages of one aggregate whose second fails, and then each of them singly. */
    private void failInABatch(Object firstSeq, Object secondSeq) throws InterruptedException {
        var jobs = List.of(job("1", firstSeq), job("2", secondSeq));
        Handler handler = (message, database) -> (message.id().equals("2") ? fail : succeed).handle(message, database);
        processor.runner.advance(jobs, handler);
        for (var job : jobs) {
            processor.runner.advance(List.of(job), handler);
        }
    }

    @Test
    void aFailureInABatchIsStoredAfterTheEarlierMessages() throws Exception {
        failInABatch(null, null);
        assertEquals(List.of("1 process", "2 retry"), outcomes);
    }

    @Test
    void aFailureInABatchDoesNotMakeTheEarlierMessagesStale() throws Exception {
        failInABatch(5, 6);
        assertEquals(List.of("1 process", "2 retry"), outcomes);
    }

    @Test
    void aStoppedFirstNumberStaysTheBaseline() throws Exception {
        processor.process(message("5", 5), (message, database) -> {
            throw RejectedException.poison("a bad row");
        });
        processor.process(message("6", 6), succeed);
        assertEquals(List.of("5 stopped", "6 deferred"), outcomes);
    }

    @Test
    void anEarlyMessageIsStoredUntilItsPredecessorArrives() throws Exception {
        processor.process(message("1", 1), succeed);
        assertEquals(Verdict.IN_PROGRESS, processor.process(message("3", 3), succeed));
        processor.process(message("2", 2), succeed);
        runDue(succeed);
        assertEquals(List.of("1", "2", "3"), handled);
    }

    @Test
    void aMismatchFromAHandlersOwnClaimStopsItsMessage() throws Exception {
        var other = new Inbox(name + "-other", "", true, true);
        processor.attempts(1).process(message("1", null), (message, database) -> other.claim(database, message));
        processor.process(new Message("2", new byte[0]),
                (message, database) -> other.claim(database, new Message("1", new byte[] {2})));
        processor.process(new Message("3", new byte[0]), (message, database) -> other.claim(database, message("9", 9)));
        assertEquals(List.of("1 process", "2 stopped", "3 retry"), outcomes);
    }

    @Test
    void aTimeoutOfAClaimIsAnOutageOnlyIfOtherClaimsFailToo() throws Exception {
        processor.statementTimeout(Duration.ofSeconds(1));
        db.setAutoCommit(false);
        processor.inbox().claim(db, message("1", null));
        var held = new Job(new Message("1", new byte[0]), null);
        processor.runner.advance(List.of(held), succeed);
        assertEquals(Result.Kind.CONTENDED, held.result.kind());
        assertFalse(held.mustFinish());

        try (var failing = new Processor(processor.inbox(), work -> {
            throw new SQLException("canceling statement due to statement timeout", "57014");
        })) {
            failing.runner.advance(List.of(held), succeed);
        }
        assertEquals(Result.Kind.OUTAGE, held.result.kind());
        assertTrue(held.mustFinish());
    }

    @Test
    void aResentMessageHasItsOriginalRoute() throws Exception {
        Map<String, Object> headers = Map.of("postrider_exchange", "shop", "postrider_routing_key", "order.placed");
        processor.process(new Message("1", "", headers, new byte[0]), (message, database) ->
                handled.add(message.envelope().getExchange() + " " + message.envelope().getRoutingKey()));
        assertEquals(List.of("shop order.placed"), handled);
    }

    @Test
    void eventsReferToTheirOwnMessageOnly() throws Exception {
        Handler emit = (message, database) -> Outbox.emit(database, name, message.id(), "sent", "{}");
        var both = new CyclicBarrier(2);
        Handler together = (message, database) -> {
            both.await();
            emit.handle(message, database);
            both.await();
        };
        var other = new FutureTask<>(() -> processor.process(message("a", null), together));
        new Thread(other).start();
        processor.runner.advance(List.of(job("b", null)), together);
        other.get();
        processor.runner.advance(List.of(job("c", null), new Job(new Message("d", new byte[0]), null)), emit);
        processor.process(message("e", null), (message, database) ->
                Outbox.schedule(database, name, "e", "sent", "{}", DAY, Map.of("correlation_id", "own")));
        db.setAutoCommit(false);
        Outbox.emit(db, name, "outside", "sent", "{}");
        db.setAutoCommit(true);
        var ids = new Query("select string_agg(concat_ws(' ', aggregate_id, correlation_id, causation_id), ', '"
                + " order by aggregate_id) from postrider.outbox where aggregate_type = ?", name);
        assertEquals("a C-a a, b C-b b, c C-c c, d d, e own e, outside", ids.fetch(db)[0]);
    }

    @Test
    void theStatusHasNoPassword() {
        var health = new Health();
        health.set(this, "database", "no driver for postgres://me:secret@db/shop?password=secret&a=b");
        assertEquals("no driver for postgres://me:***@db/shop?password=***&a=b", health.status().detail());
    }

    @Test
    void theSdkCanBeRegisteredAfterTheFirstMessage() throws Exception {
        processor.process(message("1", null), succeed);
        var spans = new Spans();
        int port = freePort();
        var sdk = Telemetry.serve(port, SimpleSpanProcessor.create(spans));
        try (sdk) {
            processor.process(message("2", null), succeed);
            try (var body = URI.create("http://127.0.0.1:" + port + "/metrics").toURL().openStream()) {
                assertEquals(1, new String(body.readAllBytes()).lines()
                        .filter(line -> line.matches("postrider_inbox_handled_total.* 1\\.0")).count());
            }
        } finally {
            GlobalOpenTelemetry.resetForTest();
        }
    }

    private static int freePort() throws Exception {
        try (var free = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            return free.getLocalPort();
        }
    }

    @Test
    void spansAndMetricsReachTheSdk() throws Exception {
        int port = freePort();
        var spans = new Spans();
        var sdk = Telemetry.serve(port, SimpleSpanProcessor.create(spans));
        String page;
        try (sdk) {
            processor.queue("orders").process(message("1", 1), fail);
            runDue(succeed);
            try (var body = URI.create("http://127.0.0.1:" + port + "/metrics").toURL().openStream()) {
                page = new String(body.readAllBytes());
            }
        } finally {
            GlobalOpenTelemetry.resetForTest();
        }
        var series = page.lines().filter(line -> line.startsWith("postrider_inbox_") && !line.contains("_seconds_"))
                .map(line -> line.replaceAll("postrider_inbox_|\\{.*queue=\"orders\".*}|\\.0$", ""));
        assertEquals(Set.of("handled_total 1", "duplicates_total 0", "mismatches_total 0", "early_total 0",
                "stale_total 0", "retries_total 1", "unique_violations_total 0", "deferred_total 1",
                "stopped_total 0", "in_progress 0"), Set.copyOf(series.toList()));
        assertTrue(page.lines().anyMatch(it -> it.matches("postrider_inbox_handler_seconds_bucket.*le=\"0.005\".*")));

        var failed = spans.ended.get(0);
        assertEquals("process orders CONSUMER ERROR",
                failed.getName() + " " + failed.getKind() + " " + failed.getStatus().getStatusCode());
        assertFalse(failed.getParentSpanContext().isValid());
        assertEquals(List.of("rabbitmq", "orders", name, "1", "C-1", "placed", "java.lang.IllegalStateException"),
                Stream.of("messaging.system", "messaging.destination.name", "messaging.consumer.group.name",
                        "messaging.message.id", "messaging.message.conversation_id",
                        "messaging.rabbitmq.destination.routing_key", "error.type")
                        .map(key -> failed.getAttributes().get(AttributeKey.stringKey(key))).toList());
        var stack = failed.getEvents().get(0).getAttributes().get(AttributeKey.stringKey("exception.stacktrace"));
        assertTrue(stack.contains("ProcessorTest.java"), stack);
    }

    private static final class Spans implements SpanExporter {
        final List<SpanData> ended = new ArrayList<>();

        @Override
        public CompletableResultCode export(Collection<SpanData> spans) {
            ended.addAll(spans);
            return flush();
        }

        @Override
        public CompletableResultCode flush() {
            return CompletableResultCode.ofSuccess();
        }

        @Override
        public CompletableResultCode shutdown() {
            return flush();
        }
    }
}
