import java.sql.Connection;
import java.sql.SQLException;
import postrider.Consumer;
import postrider.Inbox;
import postrider.Message;
import postrider.Processor;

/**
 * Example consumer: counts each message of a queue once, however often it is delivered.
 *
 * <pre>
 * mvn compile dependency:copy-dependencies -DoutputDirectory=jars
 * export DATABASE_URL=postgres://... AMQP_URL=amqp://...
 * java -cp 'jars/*:target/classes' examples/ReportWorker.java QUEUE
 * </pre>
 */
public final class ReportWorker {
    static void work(Message message, Connection database) throws SQLException {
        try (var update = database.createStatement()) {
            update.execute("update report set counter = counter + 1 where id = 'daily'");
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        var processor = new Processor(new Inbox("report-worker"), System.getenv("DATABASE_URL"));
        var consumer = new Consumer(processor, System.getenv("AMQP_URL"), arguments[0])
                .workers(8)
                .onSettled((message, outcome) -> System.out.println(message.id() + ": " + outcome));
        Runtime.getRuntime().addShutdownHook(new Thread(consumer::stop));
        consumer.run(ReportWorker::work);
    }
}
