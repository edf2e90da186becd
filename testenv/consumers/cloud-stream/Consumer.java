package Shop.Events;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.messaging.Message;
import tools.jackson.databind.ObjectMapper;

class Event {
    public String aggregate;
    public int number;
    public String text;
}

class OrderPlaced extends Event {}

class OrderPaid extends Event {}

class OrderShipped extends Event {}

/** A function for each type of event, bound by its routing key; prints what each gets as a line of JSON. */
@SpringBootApplication
public class Consumer {
    public static void main(String[] arguments) {
        List<String> settings = new ArrayList<>(List.of(
                "--spring.rabbitmq.addresses=" + System.getenv("AMQP_URL"),
                "--spring.cloud.function.definition=placed;paid;shipped",
                "--spring.main.web-application-type=none",
                "--logging.level.root=warn"));
        Map<String, Class<?>> functions =
                Map.of("placed", OrderPlaced.class, "paid", OrderPaid.class, "shipped", OrderShipped.class);
        functions.forEach((function, type) -> {
            String binding = function + "-in-0";
            settings.add("--spring.cloud.stream.bindings." + binding + ".destination=postrider");
            settings.add("--spring.cloud.stream.bindings." + binding + ".group=" + function);
            settings.add("--spring.cloud.stream.rabbit.bindings." + binding + ".consumer.bindingRoutingKey=*." + type.getName());
        });
        SpringApplication.run(Consumer.class, settings.toArray(String[]::new));
        System.out.println("ready");
    }

    @Bean
    java.util.function.Consumer<Message<OrderPlaced>> placed() {
        return Consumer::print;
    }

    @Bean
    java.util.function.Consumer<Message<OrderPaid>> paid() {
        return Consumer::print;
    }

    @Bean
    java.util.function.Consumer<Message<OrderShipped>> shipped() {
        return Consumer::print;
    }

    private static void print(Message<? extends Event> message) {
        Map<String, Object> seen = new LinkedHashMap<>();
        seen.put("id", message.getHeaders().get("amqp_messageId"));
        seen.put("type", message.getPayload().getClass().getName());
        seen.put("payload", message.getPayload());
        System.out.println(new ObjectMapper().writeValueAsString(seen));
    }
}
