package postrider;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.DefaultConsumer;
import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.Objects;

/**
 * The consumer that the benchmark compares with the library, which it does not use. It has an inbox table, one
 * transaction for each message, prepared statements and grouped acknowledgements. Any error ends the process.
 */
public final class HandwrittenConsumer extends DefaultConsumer {
    private static final int PREFETCH = 64;
    private static final long ACK_DELAY_MILLIS = 200;

    private final PreparedStatement claim;
    private final PreparedStatement handle;
    private final PreparedStatement commit;
    private long committed;
    private long acknowledged;

    private HandwrittenConsumer(Channel channel, Connection database) throws SQLException {
        super(channel);
        // With auto-commit off, the driver would send BEGIN as a request of its own, which is slower.
        claim = database.prepareStatement("begin; insert into handwritten_inbox values (?) on conflict do nothing");
        handle = database.prepareStatement("select handle(?, ?, ?, ?, ?)");
        commit = database.prepareStatement("commit");
    }

    /** The AMQP client calls this for one message of the channel after another. */
    @Override
    public void handleDelivery(String consumer, Envelope envelope, BasicProperties properties, byte[] body) {
        try {
            claim.setString(1, properties.getMessageId());
            claim.execute();
            claim.getMoreResults();
            if (claim.getUpdateCount() == 1) {
                var headers = properties.getHeaders();
                handle.setString(1, properties.getMessageId());
                handle.setString(2, properties.getType());
                handle.setString(3, headers == null ? null : Objects.toString(headers.get("tenant"), null));
                handle.setBytes(4, body);
                handle.setString(5, properties.getCorrelationId());
                handle.execute();
            }
            commit.execute();
            settle(envelope.getDeliveryTag());
        } catch (IOException | SQLException | RuntimeException error) {
            exit(error);
        }
    }

    @Override
    public void handleShutdownSignal(String consumer, ShutdownSignalException error) {
        exit(error);
    }

    private synchronized void settle(long tag) throws IOException {
        committed = tag;
        if (committed - acknowledged >= PREFETCH / 2) {
            acknowledge();
        }
    }

    private synchronized void acknowledge() throws IOException {
        if (committed > acknowledged) {
            getChannel().basicAck(committed, true);
            acknowledged = committed;
        }
    }

    private static void exit(Exception error) {
        error.printStackTrace();
        System.exit(1);
    }

    public static void main(String[] arguments) {
        try {
            var url = URI.create(System.getenv("DATABASE_URL"));
            var login = url.getUserInfo().split(":", 2);
            var database = DriverManager.getConnection(
                    "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath(), login[0], login[1]);
            var factory = new ConnectionFactory();
            factory.setUri(System.getenv("AMQP_URL"));
            factory.setAutomaticRecoveryEnabled(false);
            var channel = factory.newConnection().createChannel();
            var consumer = new HandwrittenConsumer(channel, database);
            channel.basicQos(PREFETCH);
            channel.basicConsume(System.getenv("QUEUE"), false, consumer);
            while (true) {
                Thread.sleep(ACK_DELAY_MILLIS);
                consumer.acknowledge();
            }
        } catch (Exception error) {
            exit(error);
        }
    }
}
