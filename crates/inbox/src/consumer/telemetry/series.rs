//! Reports each series to every supported version of the `metrics` crate, because each has its own global recorder.

#![expect(clippy::disallowed_macros, reason = "the consumer's metrics are registered here")]

/// The labels `consumer` and `queue`.
pub(crate) type Labels = [(&'static str, String); 2];

/// Defines a type that registers a series with the installed recorders, and passes on the listed methods.
macro_rules! series {
    ($kind:ident, $describe:ident, $register:ident, $($method:ident($value:ty)),+) => {
        #[derive(Debug)]
        pub(crate) struct $kind(metrics::$kind, #[cfg(feature = "metrics-0_25")] metrics_0_25::$kind);

        impl $kind {
            pub(crate) fn register(name: &'static str, help: &'static str, labels: &Labels) -> Self {
                metrics::$describe!(name, help);
                #[cfg(feature = "metrics-0_25")]
                metrics_0_25::$describe!(name, help);
                Self(
                    metrics::$register!(name, labels),
                    #[cfg(feature = "metrics-0_25")]
                    metrics_0_25::$register!(name, labels),
                )
            }

            $(pub(crate) fn $method(&self, value: $value) {
                self.0.$method(value);
                #[cfg(feature = "metrics-0_25")]
                self.1.$method(value);
            })+
        }
    };
}

series!(Counter, describe_counter, counter, increment(u64));
series!(Gauge, describe_gauge, gauge, set(f64), increment(f64));
series!(Histogram, describe_histogram, histogram, record(f64));
