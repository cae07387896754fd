//! Parsing of expiry times: `EX`, `PX`, `EXAT`, `PXAT`, and the arguments of the `EXPIRE` family.

use super::call::{int, keyword, signed};
use super::errors::{CommandError, invalid_expire};
use super::spec::Spec;

/// The unit and origin of a time argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct When {
    /// Milliseconds per unit.
    unit: i64,
    /// Whether the time counts from the Unix epoch instead of the current time.
    absolute: bool,
}

impl When {
    /// Seconds from now.
    pub(crate) const EX: When = When {
        unit: 1000,
        absolute: false,
    };
    /// Milliseconds from now.
    pub(crate) const PX: When = When {
        unit: 1,
        absolute: false,
    };
    /// Seconds since the epoch.
    pub(crate) const EXAT: When = When {
        unit: 1000,
        absolute: true,
    };
    /// Milliseconds since the epoch.
    pub(crate) const PXAT: When = When {
        unit: 1,
        absolute: true,
    };

    /// Parses `EX`, `PX`, `EXAT` or `PXAT`, ignoring case.
    pub(crate) fn option(word: &[u8]) -> Option<When> {
        let options = [
            ("EX", When::EX),
            ("PX", When::PX),
            ("EXAT", When::EXAT),
            ("PXAT", When::PXAT),
        ];
        keyword(word, &options)
    }

    /// Converts `arg` to milliseconds since the epoch, the unit of `now`. The result may be negative.
    ///
    /// # Errors
    /// Fails if `arg` is not an integer, or the result overflows 64 bits.
    pub(crate) fn time(self, arg: &[u8], now: u64, spec: &Spec) -> Result<i64, CommandError> {
        let scaled = int(arg)?.checked_mul(self.unit);
        let base = if self.absolute { 0 } else { signed(now) };
        scaled
            .and_then(|ms| ms.checked_add(base))
            .ok_or_else(|| invalid_expire(&spec.full_name()))
    }

    /// Converts `arg` to an expiry time, for commands that require a positive argument.
    ///
    /// # Errors
    /// Fails if `arg` is not a positive integer, or the expiry time overflows 64 bits.
    pub(crate) fn deadline(self, arg: &[u8], now: u64, spec: &Spec) -> Result<u64, CommandError> {
        let invalid = || invalid_expire(&spec.full_name());
        if int(arg)? <= 0 {
            return Err(invalid());
        }
        u64::try_from(self.time(arg, now, spec)?).map_err(|_| invalid())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::find;

    const NOW: u64 = 1_000_000;

    #[test]
    fn relative_and_absolute_expiry_times_convert_to_unix_milliseconds() {
        let spec = find(b"SET").unwrap();
        for (when, time) in [
            (When::EX, 1_005_000),
            (When::PX, 1_000_005),
            (When::EXAT, 5_000),
            (When::PXAT, 5),
        ] {
            assert_eq!(when.time(b"5", NOW, spec), Ok(time));
            assert_eq!(when.deadline(b"5", NOW, spec), Ok(time as u64));
        }
        assert_eq!(When::EX.time(b"-2000", NOW, spec), Ok(-1_000_000));
    }

    #[test]
    fn out_of_range_expiry_returns_an_error_naming_the_command() {
        let spec = find(b"GETEX").unwrap();
        let invalid = Err(invalid_expire("getex"));
        for (when, arg) in [
            (When::EX, "9223372036854775807"),
            (When::PX, "9223372036854775807"),
            (When::EXAT, "9223372036854776"),
        ] {
            assert_eq!(when.deadline(arg.as_bytes(), NOW, spec), invalid, "{arg}");
        }
        for arg in ["0", "-1", "-9223372036854775808"] {
            assert_eq!(
                When::PXAT.deadline(arg.as_bytes(), NOW, spec),
                invalid,
                "{arg}"
            );
        }
        assert!(When::EX.time(b"-9223372036854775808", NOW, spec).is_err());
    }
}
