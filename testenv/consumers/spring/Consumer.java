package Shop.Events;

import java.util.LinkedHashMap;
import java.util.Map;
import org.springframework.amqp.rabbit.annotation.EnableRabbit;
import org.springframework.amqp.rabbit.annotation.Exchange;
import org.springframework.amqp.rabbit.annotation.Queue;
import org.springframework.amqp.rabbit.annotation.QueueBinding;
import org.springframework.amqp.rabbit.annotation.RabbitHandler;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.config.SimpleRabbitListenerContainerFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.ConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.support.AmqpHeaders;
import org.springframework.amqp.support.converter.DefaultJacksonJavaTypeMapper;
import org.springframework.amqp.support.converter.JacksonJsonMessageConverter;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.messaging.handler.annotation.Header;
import tools.jackson.databind.ObjectMapper;

class Event {
    public String aggregate;
    public int number;
    public String text;
}

class OrderPlaced extends Event {}

class OrderPaid extends Event {}

class OrderShipped extends Event {}

/** A listener with a method for each type of event; prints what each gets as a line of JSON. */
@RabbitListener(
    bindings =
        @QueueBinding(
            value = @Queue(name = "spring", durable = "true"),
            exchange = @Exchange(name = "postrider", type = "topic"),
            key = "#"))
class Listener {
    @RabbitHandler
    void placed(OrderPlaced event, @Header(AmqpHeaders.MESSAGE_ID) String id) {
        print(event, id);
    }

    @RabbitHandler
    void paid(OrderPaid event, @Header(AmqpHeaders.MESSAGE_ID) String id) {
        print(event, id);
    }

    @RabbitHandler
    void shipped(OrderShipped event, @Header(AmqpHeaders.MESSAGE_ID) String id) {
        print(event, id);
    }

    private static void print(Event event, String id) {
        Map<String, Object> seen = new LinkedHashMap<>();
        seen.put("id", id);
        seen.put("type", event.getClass().getName());
        seen.put("payload", event);
        System.out.println(new ObjectMapper().writeValueAsString(seen));
    }
}

@Configuration
@EnableRabbit
public class Consumer {
    public static void main(String[] arguments) {
        new AnnotationConfigApplicationContext(Consumer.class);
        System.out.println("ready");
    }

    @Bean
    ConnectionFactory connections() throws Exception {
        var broker = new com.rabbitmq.client.ConnectionFactory();
        broker.setUri(System.getenv("AMQP_URL"));
        return new CachingConnectionFactory(broker);
    }

    @Bean
    RabbitAdmin admin(ConnectionFactory connections) {
        return new RabbitAdmin(connections);
    }

    @Bean
    SimpleRabbitListenerContainerFactory rabbitListenerContainerFactory(ConnectionFactory connections) {
        var types = new DefaultJacksonJavaTypeMapper();
        types.setTrustedPackages("Shop.Events");
        var converter = new JacksonJsonMessageConverter();
        converter.setJavaTypeMapper(types);
        var factory = new SimpleRabbitListenerContainerFactory();
        factory.setConnectionFactory(connections);
        factory.setMessageConverter(converter);
        return factory;
    }

    @Bean
    Listener listener() {
        return new Listener();
    }
}
