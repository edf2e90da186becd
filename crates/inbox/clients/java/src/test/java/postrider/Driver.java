package postrider;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.Socket;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;

/** The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour. */
public final class Driver {
    static final Inbox INBOX = new Inbox("report-worker", "", true, false);

    static void handle(Message message, Connection database) throws SQLException {
        var write = new Query("select handle(?, ?, ?, ?, ?)", message.id(), message.type(),
                message.headers().get("tenant"), message.body(), message.properties().getCorrelationId());
        if (message.type().equals("late")) {
            CompletableFuture.delayedExecutor(50, TimeUnit.MILLISECONDS).execute(() -> {
                try {
                    write.fetch(database);
                } catch (SQLException refused) {
                    // The test checks that nothing was written.
                }
                System.out.println("late " + message.id());
            });
            throw new IllegalStateException("one step failed");
        }
        if (message.type().equals("echo")) {
            System.out.println("seen " + message.id() + " " + dump(message));
            try {
                write.fetch(database);
            } finally {
                message.headers().put("changed", true);
                Arrays.fill(message.body(), (byte) '!');
            }
            return;
        }
        if (message.type().equals("restart")) {
            database.rollback();
        }
        write.fetch(database);
        if (message.type().equals("query")) {
            executeLines(new String(message.body()), database);
        }
        try {
            switch (message.type()) {
                case "poison" -> throw RejectedException.poison("unknown product");
                case "panic" -> throw new Error("not storable: \0 \udcff");
                case "swallow" -> new Query("select 1 / 0").fetch(database);
                case "rollback" -> database.rollback();
                case "commit" -> database.commit();
                case "crash" -> Runtime.getRuntime().halt(1);
                case "call" -> callService(Integer.parseInt(new String(message.body())));
                case "busy" -> new CompletableFuture<Boolean>()
                        .completeOnTimeout(true, Long.parseLong(new String(message.body())), TimeUnit.MILLISECONDS)
                        .join();
                case "sleep" -> Thread.sleep(Long.parseLong(new String(message.body())));
                default -> { }
            }
        } catch (SQLException swallowed) {
            // The library has to notice this by itself.
        } catch (InterruptedException interrupt) {
            throw new IllegalStateException(interrupt);
        }
        if (message.type().equals("commit")) {
            throw new IllegalStateException("the second half failed");
        }
    }

    private static void executeLines(String lines, Connection database) throws SQLException {
        try (var statement = database.createStatement()) {
            for (var line : lines.split("\n")) {
                statement.execute(line);
            }
        }
    }

    private static void callService(int port) {
        try (var service = new Socket("127.0.0.1", port)) {
            service.getInputStream().readAllBytes();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Everything that a handler can see. */
    static String dump(Message message) {
        var envelope = message.envelope();
        return String.join(" ", "exchange=" + envelope.getExchange(), "routing_key=" + envelope.getRoutingKey(),
                "redelivered=" + message.redelivered(), "id=" + message.id(), "type=" + message.type(),
                typed(message.headers()), message.properties().builder().headers(null).build().toString(),
                typed(message.properties().getHeaders()), typed(message.body()));
    }

    private static String typed(Object value) {
        if (value instanceof Map<?, ?> table) {
            var sorted = new TreeMap<String, String>();
            table.forEach((name, item) -> sorted.put(name.toString(), typed(item)));
            return sorted.toString();
        } else if (value instanceof List<?> items) {
            return items.stream().map(Driver::typed).toList().toString();
        } else if (value instanceof byte[] bytes) {
            return "bytes" + Arrays.toString(bytes);
        }
        return value == null ? "null" : value.getClass().getSimpleName() + ":" + Json.write(value.toString());
    }

    private static void printStatusChanges(Consumer consumer) {
        var thread = new Thread(() -> {
            for (Consumer.Status printed = null; ; LockSupport.parkNanos(50_000_000)) {
                var status = consumer.status();
                if (!status.equals(printed)) {
                    System.out.println("status " + status);
                    printed = status;
                }
            }
        });
        thread.setDaemon(true);
        thread.start();
    }

    private static int number(String name) {
        return Integer.parseInt(System.getenv().getOrDefault(name, "0"));
    }

    public static void main(String[] arguments) throws Exception {
        run(new Processor(INBOX, System.getenv("DATABASE_URL")), Driver::handle);
    }

    /** Configures a loop from the environment, and runs it until SIGTERM. */
    static void run(Processor processor, Handler handler) {
        processor.attempts(3)
                .onOutcome((message, outcome, duration) -> {
                    if (!message.type().equals("placed")) {
                        System.out.println("outcome " + message.id() + " " + outcome);
                    }
                });
        if (number("RETRY_FOR_MS") > 0) {
            processor.retryFor(Duration.ofMillis(number("RETRY_FOR_MS")));
        }
        if (number("HANDLER_TIMEOUT_MS") > 0) {
            processor.handlerTimeout(Duration.ofMillis(number("HANDLER_TIMEOUT_MS")));
        }
        if (number("STATEMENT_TIMEOUT_MS") > 0) {
            processor.statementTimeout(Duration.ofMillis(number("STATEMENT_TIMEOUT_MS")));
        }
        if (number("METRICS_PORT") > 0) {
            Telemetry.serve(number("METRICS_PORT"));
        }
        var consumer = new Consumer(processor, System.getenv("AMQP_URL"), System.getenv("QUEUE"))
                .workers(number("WORKERS"))
                .batches(number("BATCH_SIZE"), Duration.ofMillis(number("BATCH_WAIT_MS")));
        if (number("PREFETCH") > 0) {
            consumer.prefetch(number("PREFETCH"));
        }
        if (number("PARTITIONS") > 0) {
            consumer.partitions(number("PARTITIONS"));
        }
        var main = Thread.currentThread();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            main.interrupt();
            consumer.stop();
            System.out.println("driver stopped");
        }));
        printStatusChanges(consumer);
        try {
            consumer.run(handler);
        } catch (InterruptedException stop) {
            // The shutdown hook ends the process.
        }
    }
}
