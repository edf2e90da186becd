//! Times that are stored as a number since the Unix epoch. A column setting gives the unit as a suffix, as in
//! `created_at::epoch_ms`.

use super::timestamp::rfc3339_us;

/// The unit of a numeric time column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochUnit {
    /// The suffix that selects this unit.
    pub suffix: &'static str,
    /// The number of units in one second.
    pub per_second: i64,
}

impl EpochUnit {
    /// Seconds, milliseconds, microseconds and nanoseconds.
    pub const ALL: [EpochUnit; 4] = [
        EpochUnit { suffix: "::epoch_s", per_second: 1 },
        EpochUnit { suffix: "::epoch_ms", per_second: 1_000 },
        EpochUnit { suffix: "::epoch_us", per_second: 1_000_000 },
        EpochUnit { suffix: "::epoch_ns", per_second: 1_000_000_000 },
    ];

    /// Splits a column setting into the column and its unit, if it has one.
    pub fn split(setting: &str) -> (&str, Option<EpochUnit>) {
        let mut units = Self::ALL.into_iter();
        units
            .find_map(|unit| Some((setting.strip_suffix(unit.suffix)?, Some(unit))))
            .unwrap_or((setting, None))
    }

    /// Formats a decimal number of this unit as RFC 3339. Returns `None` outside the years 1 to 9999.
    pub(crate) fn format(self, number: &str) -> Option<String> {
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.parse::<i64>().is_err() {
            return None;
        }
        let millionths: i128 = format!("{whole}{fraction:0<6.6}").parse().ok()?;
        rfc3339_us(millionths.div_euclid(self.per_second.into()).try_into().ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_converted_by_their_unit() {
        for (setting, number, expected) in [
            ("at::epoch_s", "1795983098.5", Some("2026-11-29T20:11:38.500000Z")),
            ("at::epoch_ms", "1795983098123", Some("2026-11-29T20:11:38.123000Z")),
            ("at::epoch_us", "-1", Some("1969-12-31T23:59:59.999999Z")),
            ("at::epoch_ns", "1795983098123456789", Some("2026-11-29T20:11:38.123456Z")),
            ("at::epoch_s", "1795983098123", None),
            ("at::epoch_s", "9223372036854775807", None),
            ("at::epoch_s", "", None),
        ] {
            let (column, unit) = EpochUnit::split(setting);
            assert_eq!((column, unit.unwrap().format(number).as_deref()), ("at", expected), "{number}");
        }
    }
}
