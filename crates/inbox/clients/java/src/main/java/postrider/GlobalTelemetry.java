package postrider;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import java.lang.reflect.Field;

/**
 * Reads the global OpenTelemetry without initialising it. {@code GlobalOpenTelemetry.get} would install a no-op
 * instance, after which the application could not register its SDK. This class needs opentelemetry-api.
 */
final class GlobalTelemetry {
    /** The field that holds the global instance, or null if {@code get} is to be called in any case. */
    private static final Field INSTANCE = isSetOnFirstUse() ? null : instanceField();

    private GlobalTelemetry() {}

    static boolean isSet() {
        try {
            return INSTANCE == null || INSTANCE.get(null) != null;
        } catch (IllegalAccessException denied) {
            return true;
        }
    }

    static OpenTelemetry getOrNoop() {
        return isSet() ? GlobalOpenTelemetry.get() : OpenTelemetry.noop();
    }

    /** The Java agent and the SDK's automatic configuration supply the instance when {@code get} is called. */
    private static boolean isSetOnFirstUse() {
        try {
            Class.forName("io.opentelemetry.javaagent.OpenTelemetryAgent", false, ClassLoader.getSystemClassLoader());
            return true;
        } catch (ClassNotFoundException absent) {
            return Boolean.parseBoolean(System.getProperty("otel.java.global-autoconfigure.enabled",
                    System.getenv("OTEL_JAVA_GLOBAL_AUTOCONFIGURE_ENABLED")));
        }
    }

    /** The application chooses the version of the API, and older ones lack {@code GlobalOpenTelemetry.isSet}. */
    private static Field instanceField() {
        try {
            var field = GlobalOpenTelemetry.class.getDeclaredField("globalOpenTelemetry");
            return field.trySetAccessible() ? field : null;
        } catch (NoSuchFieldException renamed) {
            return null;
        }
    }
}
