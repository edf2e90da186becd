package postrider;

import io.opentelemetry.exporter.prometheus.PrometheusHttpServer;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.SpanProcessor;

/** Registers the OpenTelemetry SDK. It is a class of its own, because the driver usually runs without those jars. */
final class Telemetry {
    private Telemetry() {}

    /** Serves the metrics for Prometheus on the loopback interface. */
    static void serve(int port) {
        serve(port, SpanProcessor.composite());
    }

    static OpenTelemetrySdk serve(int port, SpanProcessor spans) {
        var exporter = PrometheusHttpServer.builder().setHost("127.0.0.1").setPort(port).build();
        return OpenTelemetrySdk.builder()
                .setMeterProvider(SdkMeterProvider.builder().registerMetricReader(exporter).build())
                .setTracerProvider(SdkTracerProvider.builder().addSpanProcessor(spans).build())
                .buildAndRegisterGlobal();
    }
}
