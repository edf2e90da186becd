package postrider;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.DefaultConsumer;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** Subscribes to a loop's queue, or to all of its partitions. */
final class Queues {
    private static final int MIN_PARTITION_PREFETCH = 4;
    private static final String FIX =
            "set partitions to the number that was given to `postrider queue declare --partitions`";

    final String name;
    /** The prefetch of each queue. */
    final int prefetch;

    /** The consumer priority for each partition. It is empty for a plain queue. */
    private final List<Integer> priorities = new ArrayList<>();
    private final Set<String> warned = new HashSet<>();

    /** Takes the prefetch of the whole loop. */
    Queues(String name, int partitions, int total) {
        this.name = name;
        prefetch = partitions == 0 ? total : Math.max(MIN_PARTITION_PREFETCH, (total + partitions - 1) / partitions);
        // RabbitMQ gives a partition to the replica that ranks it highest. The random part breaks ties.
        for (int rank = 0; rank < partitions; rank++) {
            priorities.add(1000 * rank + ThreadLocalRandom.current().nextInt(1000));
        }
        Collections.shuffle(priorities);
    }

    boolean hasPartitions() {
        return !priorities.isEmpty();
    }

    /** Returns how many loops are subscribed, or null if RabbitMQ does not tell. */
    Integer countConsumers(Connection connection) {
        try {
            var channel = connection.createChannel();
            var declared = channel.queueDeclarePassive(hasPartitions() ? name + ".0" : name);
            if (declared == null) {
                return null; // An application's tests may supply a mock channel.
            }
            int count = declared.getConsumerCount();
            channel.abort();
            return count;
        } catch (IOException | ShutdownSignalException refused) {
            return null;
        }
    }

    /**
     * Returns whether a second consumer shows in the count. A quorum queue with a single active consumer always reports
     * one. The low priority keeps messages away from the second consumer.
     */
    boolean countsAllConsumers(Connection connection) {
        try {
            var channel = connection.createChannel();
            try {
                channel.basicQos(1);
                channel.basicConsume(name, false, Map.of("x-priority", -1), new DefaultConsumer(channel));
                var declared = channel.queueDeclarePassive(name);
                return declared != null && declared.getConsumerCount() >= 2;
            } finally {
                channel.abort();
            }
        } catch (IOException | ShutdownSignalException refused) {
            return false;
        }
    }

    Subscription subscribe(Connection connection, Scheduler jobs, Runnable onRedelivery) throws IOException {
        int count = priorities.size();
        if (count > 0) {
            checkPartitions(connection, count);
        }
        // When its consumer timeout expires, RabbitMQ 4.3 gives only the oldest messages to the next consumer, which
        // then overtakes the others.
        Map<String, Object> arguments =
                prefetch > 1 ? Map.of("x-consumer-timeout", Duration.ofDays(365).toMillis()) : Map.of();
        while (true) {
            var subscription = new Subscription(connection.createChannel(), prefetch, jobs, onRedelivery);
            try {
                consumeAll(subscription, arguments);
                return subscription;
            } catch (IOException error) {
                jobs.end(subscription);
                if (count == 0 && replyCode(error) == AMQP.NOT_FOUND && probe(connection, 0) == AMQP.REPLY_SUCCESS) {
                    throw new IOException("the queue " + name + " does not exist, but " + name + ".0 does: " + FIX);
                }
                if (arguments.isEmpty() || replyCode(error) != AMQP.PRECONDITION_FAILED) {
                    throw error;
                }
                arguments = Map.of(); // RabbitMQ 4.3 refuses the argument for a classic queue, and closes the channel.
            }
        }
    }

    private void consumeAll(Subscription subscription, Map<String, Object> arguments) throws IOException {
        if (priorities.isEmpty()) {
            subscription.consume(name, arguments);
        }
        for (int partition = 0; partition < priorities.size(); partition++) {
            var withPriority = new HashMap<>(arguments);
            withPriority.put("x-priority", priorities.get(partition));
            subscription.consume(name + "." + partition, withPriority);
        }
    }

    private void checkPartitions(Connection connection, int count) throws IOException {
        // A subscription that fails halfway would cost the messages of the other partitions a delivery each time.
        for (int partition = count; partition >= 0; partition--) {
            int code = probe(connection, partition);
            if (code == AMQP.ACCESS_REFUSED) {
                warnOnce("the number of partitions cannot be checked: the RabbitMQ user needs the configure permission"
                        + " on " + name + ".0 to " + name + "." + count);
            } else if (code == (partition == count ? AMQP.REPLY_SUCCESS : AMQP.NOT_FOUND)) {
                throw new IOException("partitions is " + count + ", but the queue " + name + "." + partition
                        + (partition == count ? " exists too: " : " does not exist: ") + FIX);
            }
        }
        if (String.valueOf(connection.getServerProperties().get("version")).startsWith("3.")) {
            warnOnce("RabbitMQ 3 does not balance partitions: one replica consumes " + name
                    + ", and the others take over when it stops");
        }
    }

    /** Returns the reply code of a passive declaration. A refusal closes the channel, so each has its own. */
    private int probe(Connection connection, int partition) throws IOException {
        var channel = connection.createChannel();
        try {
            channel.queueDeclarePassive(name + "." + partition);
            channel.abort();
            return AMQP.REPLY_SUCCESS;
        } catch (IOException error) {
            int code = replyCode(error);
            if (code != AMQP.NOT_FOUND && code != AMQP.ACCESS_REFUSED) {
                throw error;
            }
            return code;
        }
    }

    private static int replyCode(IOException error) {
        return error.getCause() instanceof ShutdownSignalException signal
                && signal.getReason() instanceof AMQP.Channel.Close close ? close.getReplyCode() : 0;
    }

    private void warnOnce(String text) {
        if (warned.add(text)) {
            System.getLogger("postrider").log(Level.WARNING, text);
        }
    }
}
