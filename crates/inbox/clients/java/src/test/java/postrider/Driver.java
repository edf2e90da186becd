package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/** The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour. */
public final class Driver {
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
        if (message.type().equals("restart")) {
            database.rollback();
        }
        write.fetch(database);
        try {
            switch (message.type()) {
                case "poison" -> throw RejectedException.poison("unknown product");
                case "panic" -> throw new Error("not storable: \0 \udcff");
                case "swallow" -> new Query("select 1 / 0").fetch(database);
                case "rollback" -> database.rollback();
                case "commit" -> database.commit();
                case "crash" -> Runtime.getRuntime().halt(1);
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

    private static int number(String name) {
        return Integer.parseInt(System.getenv(name));
    }

    public static void main(String[] arguments) throws Exception {
        var main = Thread.currentThread();
        var stopped = new Semaphore(0);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            main.interrupt();
            stopped.acquireUninterruptibly();
        }));
        var processor = new Processor(new Inbox("report-worker", "", true, false), System.getenv("DATABASE_URL"))
                .attempts(3)
                .earlyWait(Duration.ofMillis(number("EARLY_WAIT_MS")))
                .onOutcome((message, outcome, duration) -> {
                    if (!message.type().equals("placed")) {
                        System.out.println("outcome " + message.id() + " " + outcome);
                    }
                });
        try {
            new Consumer(processor, System.getenv("AMQP_URL"), System.getenv("QUEUE"))
                    .prefetch(number("PREFETCH"))
                    .workers(number("WORKERS"))
                    .batches(number("BATCH_SIZE"), Duration.ofMillis(number("BATCH_WAIT_MS")))
                    .run(Driver::handle);
        } catch (InterruptedException stop) {
            System.out.println("driver stopped");
        } finally {
            stopped.release();
        }
    }
}
