package postrider;

import com.rabbitmq.client.Envelope;
import com.rabbitmq.client.LongString;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * The exchange and routing key of a message that has returned to a queue through the default exchange.
 *
 * <p>The libraries of all languages are tested against the same cases, in crates/inbox/tests/routes.json.
 */
record Route(String exchange, String key) {
    static Message restore(Message message) {
        var envelope = message.envelope();
        if (!"".equals(envelope.getExchange())) {
            return message;
        }
        var headers = message.headers();
        return of(headers.get("postrider_exchange"), headers.get("postrider_routing_key"))
                .or(() -> deadLettered(headers, envelope.getRoutingKey()))
                .map(it -> new Envelope(envelope.getDeliveryTag(), envelope.isRedeliver(), it.exchange, it.key))
                .map(it -> new Message(message.id(), message.type(), headers, message.body(), message.properties(), it))
                .orElse(message);
    }

    /** The route by which the message had reached the queue before the broker dead-lettered it. */
    private static Optional<Route> deadLettered(Map<String, Object> headers, String queue) {
        if (headers.get("x-death") instanceof List<?> deaths) {
            for (var entry : deaths) {
                if (entry instanceof Map<?, ?> death && names(death.get("queue"), queue)
                        && death.get("routing-keys") instanceof List<?> keys && !keys.isEmpty()) {
                    var route = of(death.get("exchange"), keys.getFirst()).filter(Route::hasExchange);
                    if (route.isPresent()) {
                        return route;
                    }
                }
            }
        }
        return Optional.empty();
    }

    private static Optional<Route> of(Object exchange, Object key) {
        return isText(exchange) && isText(key) ? Optional.of(new Route(exchange.toString(), key.toString()))
                : Optional.empty();
    }

    private static boolean names(Object header, String name) {
        return isText(header) && header.toString().equals(name);
    }

    private static boolean isText(Object header) {
        return header instanceof String || header instanceof LongString;
    }

    private boolean hasExchange() {
        return !exchange.isEmpty();
    }
}
