package postrider;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.metrics.LongCounter;
import io.opentelemetry.api.metrics.LongUpDownCounter;
import java.lang.System.Logger.Level;
import java.util.EnumMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;

/** Reports to OpenTelemetry, if opentelemetry-api is on the class path. This base class does nothing. */
class Metrics {
    static final Metrics NONE = new Metrics();

    /** Prometheus shows each as {@code postrider_inbox_NAME_total}. */
    enum Counter {
        HANDLED("Messages whose work was committed."),
        DUPLICATES("Deliveries of messages that were already handled."),
        MISMATCHES("Deliveries of a handled id with different content."),
        EARLY("Claims that came before a predecessor."),
        STALE("Deliveries whose sequence number was already passed."),
        RETRIES("Failures that are followed by another attempt."),
        UNIQUE_VIOLATIONS("Handler failures on a unique constraint."),
        DEFERRED("Messages stored in the database for later."),
        STOPPED("Deferred messages that stopped and wait for an operator.");

        private final String description;

        Counter(String description) {
            this.description = description;
        }
    }

    static Metrics of(String consumer, String queue) {
        return Tracing.INSTALLED ? new WhenRegistered(consumer, queue) : NONE;
    }

    void count(Counter counter) {}

    void handlerStarted() {}

    void handlerEnded(long nanos) {}

    /** Calls must not overlap. The first one creates the series. */
    void connected(boolean now) {}

    /** Starts to report at the first event after the application has registered its SDK. */
    private static final class WhenRegistered extends Metrics {
        private final String consumer;
        private final String queue;
        private Metrics target = NONE;
        private int running;
        /** Null for a processor, which has no such series. */
        private Boolean isConnected;

        WhenRegistered(String consumer, String queue) {
            this.consumer = consumer;
            this.queue = queue;
            target();
        }

        private synchronized Metrics target() {
            if (target == NONE && GlobalTelemetry.isSet()) {
                target = Api.create(consumer, queue);
                for (int i = 0; i < running; i++) {
                    target.handlerStarted();
                }
                if (isConnected != null) {
                    target.connected(isConnected);
                }
            }
            return target;
        }

        @Override
        void count(Counter counter) {
            target().count(counter);
        }

        @Override
        synchronized void handlerStarted() {
            target().handlerStarted();
            running++;
        }

        @Override
        synchronized void handlerEnded(long nanos) {
            target().handlerEnded(nanos);
            running--;
        }

        @Override
        synchronized void connected(boolean now) {
            target().connected(now);
            isConnected = now;
        }
    }

    /** This class is loaded only if OpenTelemetry is there. */
    private static final class Api extends Metrics {
        private static final String PREFIX = "postrider.inbox.";
        private static final List<Double> BUCKETS =
                List.of(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0);

        private final Attributes attributes;
        private final Map<Counter, LongCounter> counters = new EnumMap<>(Counter.class);
        private final LongUpDownCounter inProgress;
        private final LongUpDownCounter connected;
        private final DoubleHistogram handler;
        private int reportedConnected;

        static Metrics create(String consumer, String queue) {
            return new Api(consumer, queue);
        }

        private Api(String consumer, String queue) {
            attributes = Attributes.builder().put("consumer", consumer).put("queue", queue).build();
            var meter = GlobalOpenTelemetry.get().getMeter("postrider");
            for (var counter : Counter.values()) {
                var builder = meter.counterBuilder(PREFIX + counter.name().toLowerCase(Locale.ROOT));
                counters.put(counter, builder.setDescription(counter.description).build());
                counters.get(counter).add(0, attributes);
            }
            inProgress = meter.upDownCounterBuilder(PREFIX + "in_progress")
                    .setDescription("Messages being handled now.").build();
            inProgress.add(0, attributes);
            connected = meter.upDownCounterBuilder(PREFIX + "connected")
                    .setDescription("1 while the loop is ready, and otherwise 0.").build();
            var histogram = meter.histogramBuilder(PREFIX + "handler").setUnit("s")
                    .setDescription("Handler duration, whether it succeeded or failed.");
            try {
                histogram = histogram.setExplicitBucketBoundariesAdvice(BUCKETS);
            } catch (NoSuchMethodError old) {
                System.getLogger("postrider").log(Level.WARNING,
                        "the handler histogram has the SDK's default buckets: upgrade opentelemetry-api");
            }
            handler = histogram.build();
        }

        @Override
        void count(Counter counter) {
            counters.get(counter).add(1, attributes);
        }

        @Override
        void handlerStarted() {
            inProgress.add(1, attributes);
        }

        @Override
        void handlerEnded(long nanos) {
            inProgress.add(-1, attributes);
            handler.record(nanos / 1e9, attributes);
        }

        @Override
        void connected(boolean now) {
            int value = now ? 1 : 0;
            connected.add(value - reportedConnected, attributes);
            reportedConnected = value;
        }
    }
}
