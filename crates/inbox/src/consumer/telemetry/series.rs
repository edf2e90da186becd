//! Reports each series to every supported version of the `metrics` crate, because each has its own global recorder.

#![expect(clippy::disallowed_macros, reason = "the consumer's metrics are registered here")]

/// The labels `consumer` and `queue`.
pub(crate) type Labels = [(&'static str, String); 2];

/// Defines a type that registers a series with the installed recorders, and passes on the listed methods.
macro_rules! series {
    ($kind:ident, $describe:ident, $register:ident, $($method:ident($value:ty)),+) => {
        #[derive(Debug)]
        pub(crate) struct $kind(metrics_0_24::$kind, #[cfg(feature = "metrics-0_25")] metrics::$kind);

        impl $kind {
            pub(crate) fn register(name: &'static str, help: &'static str, labels: &Labels) -> Self {
                metrics_0_24::$describe!(name, help);
                #[cfg(feature = "metrics-0_25")]
                metrics::$describe!(name, help);
                Self(
                    metrics_0_24::$register!(name, labels),
                    #[cfg(feature = "metrics-0_25")]
                    metrics::$register!(name, labels),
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
