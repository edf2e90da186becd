package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Envelope;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Date;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;

/** Helpers for an application's tests. They need PostgreSQL, but no relay, broker or replication. */
public final class Testing {
    private static final String EMITTED = """
            select e.*, array(select array[h.key, jsonb_typeof(h.value), h.value #>> '{}']
                from jsonb_each(e.headers) h) as header_list
            from postrider.emitted() e order by e.number""";

    private Testing() {}

    /**
     * An event in the outbox.
     *
     * @param payload the JSON text, or null
     * @param dueAt null unless the event is scheduled
     * @param cancelled whether it was cancelled, or replaced by another event of its timer, before it was due
     * @param message what a relay with the default configuration publishes for it
     */
    public record Event(UUID id, String aggregateType, String aggregateId, String eventType, String payload,
            Instant dueAt, boolean cancelled, Message message) {}

    /** Creates the outbox and the inbox, or brings them up to date. */
    public static void install(Connection database) throws SQLException {
        // The files are encoded, so that the driver finds no placeholders or escapes in them.
        execute(database, "execute convert_from(decode('"
                + asHex("schema.sql") + asHex("inbox.sql") + asHex("inbox_deferred.sql") + "', 'hex'), 'utf8');");
    }

    /** Deletes all events, timers and cancellations, and the inbox's handled and deferred messages. */
    public static void reset(Connection database) throws SQLException {
        execute(database, """
                if to_regclass('postrider.outbox') is not null then
                    delete from postrider.outbox; delete from postrider.timer; delete from postrider.cancellation;
                end if;
                if to_regclass('postrider.inbox') is not null then
                    delete from postrider.inbox; delete from postrider.inbox_sequence;
                end if;
                if to_regclass('postrider.inbox_deferred') is not null then
                    delete from postrider.inbox_deferred; delete from postrider.inbox_discarded_seq;
                    delete from postrider.inbox_usage; delete from postrider.inbox_turn;
                end if;
                """);
    }

    /** Returns the events in the outbox, in the order in which they were written. */
    public static List<Event> emitted(Connection database) throws SQLException {
        var events = new ArrayList<Event>();
        try (var statement = database.createStatement();
                var rows = statement.executeQuery(Query.onPrimary(EMITTED))) {
            while (rows.next()) {
                var due = rows.getObject("due_us", Long.class);
                events.add(new Event(rows.getObject("id", UUID.class), rows.getString("aggregate_type"),
                        rows.getString("aggregate_id"), rows.getString("event_type"), rows.getString("body"),
                        due == null ? null : Instant.EPOCH.plus(due, ChronoUnit.MICROS), rows.getBoolean("cancelled"),
                        message(rows)));
            }
        }
        return events;
    }

    /**
     * Runs the handler once through the inbox, inside the connection's transaction if it has one open. Any error is
     * thrown at once, after the handler's work has been rolled back.
     */
    public static Verdict deliver(Connection database, Inbox inbox, Event event, Handler handler) throws Exception {
        return deliver(on(database), inbox, event, handler);
    }

    /** Like the method above, in the transactions of an adapter such as {@link SpringTransactions}. */
    public static Verdict deliver(Transactions transactions, Inbox inbox, Event event, Handler handler)
            throws Exception {
        event.message().headers().forEach((name, value) -> {
            if (value instanceof Map || value instanceof List) {
                refuseNested(event.id(), name);
            }
        });
        return deliver(transactions, inbox, event.message(), handler);
    }

    /** Like the methods above, for a message that the test has built. */
    public static Verdict deliver(Connection database, Inbox inbox, Message message, Handler handler) throws Exception {
        return deliver(on(database), inbox, message, handler);
    }

    /** Like the methods above, for a message that the test has built. */
    public static Verdict deliver(Transactions transactions, Inbox inbox, Message message, Handler handler)
            throws Exception {
        var job = new Job(message, null);
        var thrown = new ArrayList<Throwable>();
        // A test may stop in a debugger.
        var runner = new Processor(inbox, transactions).handlerTimeout(Processor.LONGEST_TIMEOUT).runner;
        var results = runner.attempt.run(List.of(job), (delivered, database) -> {
            try {
                handler.handle(delivered, database);
            } catch (Exception | Error error) {
                thrown.add(error);
                throw error;
            }
        }, _ -> false);
        var result = results.getFirst().result();
        if (EnumSet.of(Result.Kind.PROCESS, Result.Kind.DUPLICATE, Result.Kind.STALE).contains(result.kind())) {
            return Verdict.valueOf(result.kind().name());
        }
        runner.abandon(List.of(job));
        if (job.interrupt != null) {
            Thread.currentThread().interrupt();
        }
        var failure = thrown.isEmpty() ? ownFailure(job, result) : thrown.getFirst();
        if (failure instanceof Error error) {
            throw error;
        }
        throw (Exception) failure;
    }

    /** Says why an attempt has failed although its handler has thrown nothing. */
    private static Throwable ownFailure(Job job, Result result) {
        if (result.kind() == Result.Kind.OUTAGE && Query.sqlState(result.error()).matches("3F000|42883")) {
            return new IllegalStateException("this database has no inbox: call Testing.install first", result.error());
        }
        return switch (result.kind()) {
            case EARLY -> new RejectedException(RejectedException.Reason.EARLY, result.text());
            case MISMATCH -> new RejectedException(RejectedException.Reason.MISMATCH, result.text());
            case INVALID, CRASHED, WORN -> RejectedException.poison(result.text());
            default -> result.error() != null ? result.error()
                    : new IllegalStateException(job + " waits for another message or transaction");
        };
    }

    /** Opens a transaction on the connection, or a savepoint if the test has one open. */
    private static Transactions on(Connection database) {
        var test = Thread.currentThread();
        return work -> {
            if (Thread.currentThread() != test) {
                throw new IllegalStateException("only the test's thread may use its connection");
            }
            boolean autoCommit = database.getAutoCommit();
            database.setAutoCommit(false);
            var savepoint = database.setSavepoint();
            try {
                work.run(database);
                // The library's limit would otherwise apply to the rest of the test's transaction.
                new Query("set local idle_in_transaction_session_timeout = 0").fetch(database);
            } catch (Exception | Error error) {
                Cleanup.after(error, () -> database.rollback(savepoint));
                throw error;
            } finally {
                database.setAutoCommit(autoCommit); // Turning it on commits.
            }
        };
    }

    private static Message message(ResultSet row) throws SQLException {
        var headers = new HashMap<String, Object>();
        for (var header : (String[][]) row.getArray("header_list").getArray()) {
            if (header[1].equals("object") || header[1].equals("array")) {
                refuseNested(row.getString("id"), header[0]);
            }
            headers.put(header[0], headerValue(header[0], header[1], header[2]));
        }
        var id = row.getString("id");
        var type = row.getString("event_type");
        var properties = new BasicProperties.Builder().messageId(id).type(type).headers(headers)
                .correlationId(row.getString("correlation_id")).contentType(row.getString("content_type"))
                .appId("postrider").deliveryMode(2).timestamp(timestamp(headers.get("occurred_at"))).build();
        var body = Objects.toString(row.getString("body"), "").getBytes(StandardCharsets.UTF_8);
        return new Message(id, type, headers, body, properties,
                new Envelope(0, false, row.getString("exchange"), row.getString("routing_key")));
    }

    private static void refuseNested(Object eventId, String header) {
        if (!EventChecks.isReserved(header)) {
            throw new IllegalStateException("event " + eventId + ": " + EventChecks.describeNested(header));
        }
    }

    /** The relay sends whole seconds, and nothing for a time before 1970 or for infinity. */
    private static Date timestamp(Object occurredAt) {
        long seconds = occurredAt instanceof String text && text.matches("\\d{4}-.*")
                ? Instant.parse(text).getEpochSecond() : -1;
        return seconds < 0 ? null : new Date(seconds * 1000);
    }

    /** The relay sends booleans and integers as such, and everything else as strings. */
    private static Object headerValue(String name, String type, String text) {
        if (name.equals("event_version")) {
            return Integer.valueOf(text);
        }
        if (type.equals("number") && text.matches("-?\\d{1,18}")) {
            return Long.valueOf(text);
        }
        return type.equals("boolean") ? Boolean.valueOf(text) : text;
    }

    private static void execute(Connection database, String statements) throws SQLException {
        try (var statement = database.createStatement()) {
            statement.execute("do $$ begin " + statements + " end $$");
        }
    }

    private static String asHex(String resource) {
        try (var file = Testing.class.getResourceAsStream(resource)) {
            var sql = Objects.requireNonNull(file, resource).readAllBytes();
            if (new String(sql, StandardCharsets.UTF_8).startsWith("../")) {
                throw new IllegalStateException("the library's " + resource + " contains only the target of a symbolic"
                        + " link: build the library inside Postrider's repository");
            }
            return HexFormat.of().formatHex(sql);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
