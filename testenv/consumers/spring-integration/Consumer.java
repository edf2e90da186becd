package Shop.Events;

import java.net.URI;
import java.util.Map;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.support.AmqpHeaders;
import org.springframework.amqp.support.converter.JacksonJsonMessageConverter;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.integration.amqp.dsl.Amqp;
import org.springframework.integration.config.EnableIntegration;
import org.springframework.integration.dsl.IntegrationFlow;
import org.springframework.messaging.Message;
import tools.jackson.databind.ObjectMapper;

/** A Spring Integration flow that converts each message to its event class and prints it as a line of JSON. */
@Configuration
@EnableIntegration
public class Consumer {
    private static final ObjectMapper JSON = new ObjectMapper();

    public static void main(String[] arguments) {
        new AnnotationConfigApplicationContext(Consumer.class);
        System.out.println("ready");
    }

    @Bean
    IntegrationFlow events() {
        var connections = new CachingConnectionFactory(URI.create(System.getenv("AMQP_URL")));
        var queue = new Queue("spring-integration");
        var exchange = new TopicExchange("postrider");
        var admin = new RabbitAdmin(connections);
        admin.declareQueue(queue);
        admin.declareExchange(exchange);
        admin.declareBinding(BindingBuilder.bind(queue).to(exchange).with("#"));

        var converter = new JacksonJsonMessageConverter("Shop.Events");
        return IntegrationFlow.from(Amqp.inboundAdapter(connections, queue).messageConverter(converter))
                .handle(message -> print(message))
                .get();
    }

    private static void print(Message<?> message) {
        var event = message.getPayload();
        var id = message.getHeaders().get(AmqpHeaders.MESSAGE_ID);
        var seen = Map.of("id", id, "type", event.getClass().getName(), "payload", event);
        System.out.println(JSON.valueToTree(seen).toString());
    }
}

record OrderPlaced(String aggregate, int number, String text) {}

record OrderPaid(String aggregate, int number, String text) {}

record OrderShipped(String aggregate, int number, String text) {}
