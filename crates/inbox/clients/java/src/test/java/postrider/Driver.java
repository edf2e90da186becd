package postrider;

import com.rabbitmq.client.Delivery;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;

/** The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour. */
public final class Driver {
    private static final Map<String, String> ENV = System.getenv();
    private static final int PREFETCH = Integer.parseInt(ENV.get("PREFETCH"));

    static void handle(Message message, Connection database) throws SQLException {
        var tenant = (String) message.headers().get("tenant");
        new Query("select handle(?, ?, ?, ?)", message.id(), message.type(), tenant, message.body()).fetch(database);
        try {
            switch (message.type()) {
                case "poison" -> throw RejectedException.poison("unknown product");
                case "panic" -> throw new Error("not storable: \0 \udcff");
                case "swallow" -> new Query("select 1 / 0").fetch(database);
                case "rollback" -> database.rollback();
                default -> { }
            }
        } catch (SQLException swallowed) {
            // The library has to notice this by itself.
        }
    }

    static void withoutInbox() throws Exception {
        var database = DatabaseUrl.dataSource(ENV.get("DATABASE_URL")).getConnection();
        database.setAutoCommit(false);
        var deliveries = new LinkedBlockingQueue<Delivery>();
        var channel = new Broker(Broker.factory(ENV.get("AMQP_URL"))).connect().createChannel();
        channel.basicQos(PREFETCH);
        channel.basicConsume(ENV.get("QUEUE"), false, (tag, delivery) -> deliveries.add(delivery), tag -> {});
        while (true) {
            var delivery = deliveries.take();
            handle(Consumer.toMessage(delivery), database);
            database.commit();
            channel.basicAck(delivery.getEnvelope().getDeliveryTag(), false);
        }
    }

    public static void main(String[] arguments) throws Exception {
        if (ENV.containsKey("WITHOUT_INBOX")) {
            withoutInbox();
        }
        var main = Thread.currentThread();
        var stopped = new Semaphore(0);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            main.interrupt();
            stopped.acquireUninterruptibly();
        }));
        var processor = new Processor(new Inbox("report-worker", "", true, false), ENV.get("DATABASE_URL"))
                .attempts(3)
                .earlyWait(Duration.ofMillis(Long.parseLong(ENV.get("EARLY_WAIT_MS"))));
        try {
            new Consumer(processor, ENV.get("AMQP_URL"), ENV.get("QUEUE")).prefetch(PREFETCH).run(Driver::handle);
        } catch (InterruptedException stop) {
            System.out.println("driver stopped");
        } finally {
            stopped.release();
        }
    }
}
