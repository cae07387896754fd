//! Formats numbers like C's `%.14g`, as Lua and its libraries do.

use redynamo_base::num::trimmed;

/// Appends the finite number `value` with at most `digits` significant digits.
pub(super) fn put_number(value: f64, digits: usize, out: &mut Vec<u8>) {
    if value.fract() == 0.0
        && value.abs() < 10f64.powi(digits.min(15) as i32)
        && !(value == 0.0 && value.is_sign_negative())
    {
        return out.extend(itoa::Buffer::new().format(value as i64).as_bytes());
    }
    let places = digits.max(1) - 1;
    let text = format!("{value:.places$e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if exponent < -4 || exponent > places as i32 {
        out.extend(trimmed(mantissa).bytes());
        let sign = if exponent < 0 { '-' } else { '+' };
        return out.extend(format!("e{sign}{:02}", exponent.unsigned_abs()).bytes());
    }
    let decimals = (places as i32 - exponent) as usize;
    out.extend(trimmed(&format!("{value:.decimals$}")).bytes());
}

#[cfg(test)]
mod tests {
    use super::put_number;

    fn printed(value: f64) -> String {
        let mut out = Vec::new();
        put_number(value, 14, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn numbers_are_printed_as_c_prints_them() {
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (-17.5, "-17.5"),
            (0.1, "0.1"),
            (1.0 / 3.0, "0.33333333333333"),
            (1e13, "10000000000000"),
            (99_999_999_999_999.0, "99999999999999"),
            (1e14, "1e+14"),
            (123_456_789_012_345_680.0, "1.2345678901235e+17"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (1e100, "1e+100"),
            (5e-324, "4.9406564584125e-324"),
            (9.999_999_999_999_99e-5, "0.0001"),
            (2.5e-7, "2.5e-07"),
        ] {
            assert_eq!(printed(value), text);
        }
    }
}
