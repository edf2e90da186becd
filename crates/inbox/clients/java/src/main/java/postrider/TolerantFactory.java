package postrider;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.MalformedFrameException;
import com.rabbitmq.client.MetricsCollector;
import com.rabbitmq.client.impl.AMQConnection;
import com.rabbitmq.client.impl.AMQImpl;
import com.rabbitmq.client.impl.ConnectionParams;
import com.rabbitmq.client.impl.Frame;
import com.rabbitmq.client.impl.FrameHandler;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.Arrays;

/**
 * Delivers a message without its properties if the AMQP client cannot decode them, as with a header of more than 32
 * levels. The client would otherwise fail the connection, and each time cost all prefetched messages a delivery.
 */
final class TolerantFactory extends ConnectionFactory {
    /** The class, the weight and the body's size. Two bytes follow that say which properties are present. */
    private static final int FIXED_BYTES = 12;

    @Override
    protected AMQConnection createConnection(ConnectionParams params, FrameHandler frames, MetricsCollector metrics) {
        var filtered = Proxy.newProxyInstance(FrameHandler.class.getClassLoader(), new Class<?>[] {FrameHandler.class},
                (proxy, method, arguments) -> {
                    try {
                        var result = method.invoke(frames, arguments);
                        return result instanceof Frame frame ? readable(frame) : result;
                    } catch (InvocationTargetException error) {
                        throw error.getCause();
                    }
                });
        return super.createConnection(params, (FrameHandler) filtered, metrics);
    }

    private static Frame readable(Frame frame) throws IOException {
        if (frame.getType() != AMQP.FRAME_HEADER) {
            return frame;
        }
        try {
            AMQImpl.readContentHeaderFrom(frame.getInputStream());
            return frame;
        } catch (MalformedFrameException error) {
            System.getLogger("postrider").log(Level.WARNING,
                    "cannot decode the properties of a message, so it is stored without them: " + error.getMessage());
            var fixed = Arrays.copyOf(frame.getPayload(), FIXED_BYTES);
            return new Frame(AMQP.FRAME_HEADER, frame.getChannel(), Arrays.copyOf(fixed, FIXED_BYTES + 2));
        }
    }
}
