//! Floats of 64-bit mantissa and 15-bit exponent, in software: what C calls `long double` on x86-64.
//!
//! Redis adds floats in this format, and prints 17 digits after the point, so its rounding errors are visible from
//! about 100 upwards. To answer byte for byte what Redis answers, the same arithmetic is done here: correctly rounded
//! reading, addition, comparison, exact printing. Deliberately absent: every other operation, and not-a-number (Redis refuses it
//! everywhere).
//!
//! Work and memory are bounded by the length of the text (at most 5 KiB) and by the format's range (about 5000 digits).

use std::fmt;

/// The number of bits in the mantissa.
const BITS: u32 = 64;

/// The minimum binary exponent, for a number represented as `integer mantissa · 2^exponent`.
const LEAST_EXPONENT: i64 = -16_445;

/// The maximum binary exponent, for a number represented as `integer mantissa · 2^exponent`.
const GREATEST_EXPONENT: i64 = 16_384 - BITS as i64;

/// A number overflows with more digits than this before the point, and underflows with more zeros after it.
const DIGITS_OF_RANGE: i64 = 5_000;

/// A number of extended precision, or an infinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extended {
    negative: bool,
    magnitude: Magnitude,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Magnitude {
    /// `mantissa · 2^exponent`. The mantissa's highest bit is set unless the number is subnormal or zero.
    Finite {
        mantissa: u64,
        exponent: i64,
    },
    Infinite,
}

impl std::ops::Neg for Extended {
    type Output = Self;

    fn neg(self) -> Self {
        Extended {
            negative: !self.negative,
            ..self
        }
    }
}

impl Extended {
    pub const ZERO: Self = Self::positive(0, LEAST_EXPONENT);
    /// The largest finite number.
    pub const MAX: Self = Self::positive(u64::MAX, GREATEST_EXPONENT);

    const fn positive(mantissa: u64, exponent: i64) -> Self {
        Extended {
            negative: false,
            magnitude: Magnitude::Finite { mantissa, exponent },
        }
    }

    /// Returns whether `self < other`, from the sign of their difference. This is exact, because with subnormal numbers the
    /// difference of unequal values never rounds to zero.
    pub fn is_below(self, other: Self) -> bool {
        self.add(-other)
            .is_some_and(|it| it.negative && !it.is_zero())
    }

    /// Parses `text` like C's `strtold`, with correct rounding. Returns `None` for invalid text, spaces, overflow and underflow.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (negative, literal) = Literal::parse(text)?;
        let (mantissa, exponent) = match literal {
            Literal::Infinity => {
                return Some(Extended {
                    negative,
                    magnitude: Magnitude::Infinite,
                });
            }
            Literal::Hexadecimal { mantissa, exponent } => (mantissa, exponent),
            Literal::Decimal(number) => number.binary()?,
        };
        let value = Self::rounded(negative, mantissa, exponent);
        (value.is_finite() && (mantissa == 0 || !value.is_zero())).then_some(value)
    }

    /// Whether this is a number, not an infinity.
    pub fn is_finite(self) -> bool {
        self.magnitude != Magnitude::Infinite
    }

    /// Returns the sum, rounded to nearest with ties to even, or `None` for infinities of opposite signs.
    #[allow(
        clippy::should_implement_trait,
        reason = "the operation can fail, since this type cannot represent NaN"
    )]
    pub fn add(self, other: Self) -> Option<Self> {
        use Magnitude::{Finite, Infinite};
        match (self.magnitude, other.magnitude) {
            (Infinite, Infinite) => (self.negative == other.negative).then_some(self),
            (Infinite, _) => Some(self),
            (_, Infinite) => Some(other),
            (Finite { mantissa: 0, .. }, _) => Some(other),
            (_, Finite { mantissa: 0, .. }) => Some(self),
            (
                Finite {
                    mantissa: a,
                    exponent: x,
                },
                Finite {
                    mantissa: b,
                    exponent: y,
                },
            ) => {
                if (x, a) >= (y, b) {
                    Some(self.plus_smaller(a, x, other, b, y))
                } else {
                    Some(other.plus_smaller(b, y, self, a, x))
                }
            }
        }
    }

    fn is_zero(self) -> bool {
        matches!(self.magnitude, Magnitude::Finite { mantissa: 0, .. })
    }

    /// Adds a number of smaller magnitude, using 62 guard bits. The lowest is a sticky bit for everything that is shifted out.
    fn plus_smaller(
        self,
        large: u64,
        exponent: i64,
        other: Self,
        small: u64,
        small_exponent: i64,
    ) -> Self {
        const GUARD: u32 = 62;
        let large = u128::from(large) << GUARD;
        let distance = u32::try_from(exponent.saturating_sub(small_exponent)).unwrap_or(u32::MAX);
        let small = shift_right_sticky(u128::from(small) << GUARD, distance);
        let sum = if self.negative == other.negative {
            large.saturating_add(small)
        } else {
            large.saturating_sub(small)
        };
        Self::rounded(self.negative, sum, exponent.saturating_sub(GUARD.into()))
    }

    fn rounded(negative: bool, mantissa: u128, exponent: i64) -> Self {
        let (mantissa, exponent) = round(mantissa, exponent, BITS, LEAST_EXPONENT);
        let infinite = exponent > GREATEST_EXPONENT;
        Extended {
            negative,
            magnitude: if infinite {
                Magnitude::Infinite
            } else {
                Magnitude::Finite { mantissa, exponent }
            },
        }
    }
}

/// Prints 17 decimal places, rounded to nearest with ties to even, without trailing zeros, exponent or negative zero.
impl fmt::Display for Extended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.negative { "-" } else { "" };
        match self.magnitude {
            Magnitude::Infinite => write!(f, "{sign}inf"),
            Magnitude::Finite { mantissa, exponent } if exponent >= 0 => {
                let sign = if mantissa == 0 { "" } else { sign };
                write!(
                    f,
                    "{sign}{}",
                    Natural::shifted(mantissa, exponent).decimal()
                )
            }
            Magnitude::Finite { mantissa, exponent } => {
                match whole_and_fraction(mantissa, exponent.unsigned_abs()) {
                    (0, 0) => f.write_str("0"),
                    (whole, 0) => write!(f, "{sign}{whole}"),
                    (whole, fraction) => {
                        let digits = format!("{fraction:017}");
                        write!(f, "{sign}{whole}.{}", digits.trim_end_matches('0'))
                    }
                }
            }
        }
    }
}

/// Splits `mantissa · 2^-places` into its integer part and its fraction in units of 10^-17.
fn whole_and_fraction(mantissa: u64, places: u64) -> (u64, u64) {
    const UNIT: u128 = 100_000_000_000_000_000;
    // `mantissa * UNIT` is below 2^121, so a shift by 122 bits or more rounds to zero.
    if places >= 122 {
        return (0, 0);
    }
    let whole = if places < 64 { mantissa >> places } else { 0 };
    let fraction = if places < 64 {
        mantissa & ((1 << places) - 1)
    } else {
        mantissa
    };
    let digits = round_shift(u128::from(fraction) * UNIT, places as u32);
    if digits == UNIT {
        (whole.saturating_add(1), 0)
    } else {
        (whole, digits as u64)
    }
}

/// Rounds `mantissa · 2^exponent` to `bits` bits, ties to even, or to fewer if the exponent would fall below `least`. The lowest
/// bit of a longer mantissa may be a sticky bit.
pub(super) fn round(mantissa: u128, exponent: i64, bits: u32, least: i64) -> (u64, i64) {
    let width = i64::from(128 - mantissa.leading_zeros());
    if mantissa == 0 {
        return (0, least);
    }
    let shift = width
        .saturating_sub(i64::from(bits))
        .max(least.saturating_sub(exponent));
    let exponent = exponent.saturating_add(shift);
    if shift <= 0 {
        return ((mantissa << shift.unsigned_abs().min(127)) as u64, exponent);
    }
    match round_shift(mantissa, u32::try_from(shift).unwrap_or(u32::MAX)) {
        carried if carried >> bits != 0 => ((carried >> 1) as u64, exponent.saturating_add(1)),
        rounded => (rounded as u64, exponent),
    }
}

/// `value / 2^places`, to the nearest, ties to even.
fn round_shift(value: u128, places: u32) -> u128 {
    if places == 0 {
        return value;
    }
    let quotient = value.checked_shr(places).unwrap_or(0);
    let remainder = value.wrapping_sub(quotient.checked_shl(places).unwrap_or(0));
    let up = match 1u128.checked_shl(places.saturating_sub(1)) {
        Some(half) => remainder > half || (remainder == half && quotient & 1 == 1),
        None => false,
    };
    quotient.saturating_add(u128::from(up))
}

fn shift_right_sticky(value: u128, places: u32) -> u128 {
    match value.checked_shr(places) {
        Some(shifted) => shifted | u128::from(shifted.checked_shl(places) != Some(value)),
        None => u128::from(value != 0),
    }
}

/// A float literal in the syntax of C's `strtod`, except for spaces and NaN, which Redis rejects.
pub(super) enum Literal<'a> {
    Infinity,
    /// `mantissa · 2^exponent`. The lowest bit of the mantissa may be a sticky bit for dropped digits.
    Hexadecimal {
        mantissa: u128,
        exponent: i64,
    },
    Decimal(Number<'a>),
}

impl<'a> Literal<'a> {
    /// Returns whether the number is negative, and its magnitude.
    pub(super) fn parse(text: &'a [u8]) -> Option<(bool, Self)> {
        let (negative, rest) = split_sign(text);
        if rest.eq_ignore_ascii_case(b"inf") || rest.eq_ignore_ascii_case(b"infinity") {
            return Some((negative, Literal::Infinity));
        }
        if let [b'0', b'x' | b'X', digits @ ..] = rest {
            let (mantissa, exponent) = hexadecimal(digits)?;
            return Some((negative, Literal::Hexadecimal { mantissa, exponent }));
        }
        let number = Number::split(rest, u8::is_ascii_digit, b'e')?;
        Some((negative, Literal::Decimal(number)))
    }
}

/// The value of a number whose digits are decimal.
impl Number<'_> {
    pub(super) fn is_zero(&self) -> bool {
        self.digits().all(|digit| digit == b'0')
    }

    /// Converts to `mantissa · 2^exponent` with enough extra bits for correct rounding. Returns `None` far out of range.
    fn binary(&self) -> Option<(u128, i64)> {
        let significant = self.digits().skip_while(|&digit| digit == b'0').count();
        if significant == 0 {
            return Some((0, 0));
        }
        let scale = self.exponent.saturating_sub(self.fraction.len() as i64);
        if scale.saturating_add(significant as i64).abs() > DIGITS_OF_RANGE {
            return None;
        }
        if significant <= 19 && (-18..=0).contains(&scale) {
            return Some(self.short(scale.unsigned_abs() as u32));
        }
        let mut digits = Natural::default();
        self.digits()
            .for_each(|digit| digits.multiply_add(10, u32::from(digit - b'0')));
        let power = scale.unsigned_abs();
        if scale >= 0 {
            digits.times_power_of_ten(power);
            return Some(digits.leading_bits());
        }
        let mut divisor = Natural(vec![1]);
        divisor.times_power_of_ten(power);
        Some(digits.divided_by(divisor))
    }

    /// Divides a short decimal literal's digits by 10^`power`, and returns the binary mantissa and exponent. The digits must be
    /// below 2^64 and the divisor below 2^60, so that one `u128` division yields the 68 bits used for rounding.
    fn short(&self, power: u32) -> (u128, i64) {
        let digits = self
            .digits()
            .fold(0u128, |value, digit| value * 10 + u128::from(digit - b'0'));
        let shift = digits.leading_zeros();
        let divisor = 10u128.pow(power);
        let digits = digits << shift;
        let sticky = u128::from(digits % divisor != 0);
        ((digits / divisor) | sticky, -i64::from(shift))
    }

    fn digits(&self) -> impl Iterator<Item = u8> {
        self.whole.iter().chain(self.fraction).copied()
    }
}

/// The parts of an unsigned float literal.
pub(super) struct Number<'a> {
    whole: &'a [u8],
    fraction: &'a [u8],
    exponent: i64,
}

impl<'a> Number<'a> {
    fn split(text: &'a [u8], is_digit: fn(&u8) -> bool, mark: u8) -> Option<Self> {
        let (whole, rest) = split_digits(text, is_digit);
        let (fraction, rest) = match rest {
            [b'.', rest @ ..] => split_digits(rest, is_digit),
            rest => (&[][..], rest),
        };
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let exponent = match rest {
            [] => 0,
            [found, rest @ ..] if found.eq_ignore_ascii_case(&mark) => parse_exponent(rest)?,
            _ => return None,
        };
        Some(Number {
            whole,
            fraction,
            exponent,
        })
    }
}

fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    }
}

fn split_digits(text: &[u8], is_digit: fn(&u8) -> bool) -> (&[u8], &[u8]) {
    let count = text.iter().take_while(|byte| is_digit(byte)).count();
    text.split_at(count)
}

/// Parses an exponent. It saturates at ±10^9, far beyond the range of any float.
fn parse_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = split_sign(text);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let value = digits.iter().fold(0i64, |value, &digit| {
        (value * 10 + i64::from(digit - b'0')).min(1_000_000_000)
    });
    Some(if negative { -value } else { value })
}

fn hexadecimal(text: &[u8]) -> Option<(u128, i64)> {
    let number = Number::split(text, u8::is_ascii_hexdigit, b'p')?;
    let mut mantissa = 0u128;
    let mut exponent = number
        .exponent
        .saturating_sub(4 * number.fraction.len() as i64);
    for digit in number.digits().filter_map(|d| char::from(d).to_digit(16)) {
        if mantissa >> 120 == 0 {
            mantissa = mantissa << 4 | u128::from(digit);
        } else {
            mantissa |= u128::from(digit != 0);
            exponent = exponent.saturating_add(4);
        }
    }
    Some((mantissa, exponent))
}

/// An arbitrary-precision unsigned integer in little-endian 32-bit limbs, for parsing and printing floats.
#[derive(Default)]
struct Natural(Vec<u32>);

impl Natural {
    fn shifted(mantissa: u64, places: i64) -> Self {
        let mut number = Natural(vec![mantissa as u32, (mantissa >> 32) as u32]);
        number.shift_left(places.unsigned_abs());
        number
    }

    fn multiply_add(&mut self, factor: u32, addend: u32) {
        let mut carry = u64::from(addend);
        for limb in &mut self.0 {
            carry += u64::from(*limb) * u64::from(factor);
            *limb = carry as u32;
            carry >>= 32;
        }
        if carry != 0 {
            self.0.push(carry as u32);
        }
    }

    fn times_power_of_ten(&mut self, power: u64) {
        (0..power / 9).for_each(|_| self.multiply_add(1_000_000_000, 0));
        (0..power % 9).for_each(|_| self.multiply_add(10, 0));
    }

    fn shift_left(&mut self, places: u64) {
        self.multiply_add(1 << (places % 32), 0);
        self.0
            .splice(0..0, std::iter::repeat_n(0, (places / 32) as usize));
    }

    fn bit_length(&self) -> u64 {
        match self.0.iter().enumerate().rfind(|(_, limb)| **limb != 0) {
            Some((at, highest)) => at as u64 * 32 + u64::from(32 - highest.leading_zeros()),
            None => 0,
        }
    }

    /// Returns the highest 97 bits or more, with the lowest as a sticky bit, and the exponent of that bit.
    fn leading_bits(&self) -> (u128, i64) {
        let limbs = self.bit_length().div_ceil(32) as usize;
        let below = limbs.saturating_sub(4);
        let (rest, leading) = self.0.split_at(below.min(self.0.len()));
        let bits = leading
            .iter()
            .rev()
            .fold(0u128, |bits, &limb| bits << 32 | u128::from(limb));
        let sticky = u128::from(rest.iter().any(|&limb| limb != 0));
        (bits | sticky, below as i64 * 32)
    }

    /// Returns the first 68 bits of the quotient, with the lowest as a sticky bit, and the exponent of that bit. Bitwise long
    /// division suffices: numbers usually have two limbs, and at most five hundred.
    fn divided_by(mut self, mut divisor: Natural) -> (u128, i64) {
        const STEPS: i64 = 68;
        let difference = self.bit_length() as i64 - divisor.bit_length() as i64;
        if difference < 0 {
            &mut self
        } else {
            &mut divisor
        }
        .shift_left(difference.unsigned_abs());
        let mut quotient = 0u128;
        for _ in 0..STEPS {
            let fits = self.at_least(&divisor);
            if fits {
                self.subtract(&divisor);
            }
            quotient = quotient << 1 | u128::from(fits);
            self.multiply_add(2, 0);
        }
        let sticky = u128::from(self.bit_length() != 0);
        (quotient | sticky, difference - (STEPS - 1))
    }

    fn at_least(&self, other: &Natural) -> bool {
        let limbs = self.0.len().max(other.0.len());
        let limb = |number: &Natural, at: usize| number.0.get(at).copied().unwrap_or(0);
        (0..limbs)
            .rev()
            .map(|at| limb(self, at).cmp(&limb(other, at)))
            .find(|order| order.is_ne())
            .is_none_or(|order| order.is_gt())
    }

    /// Subtracts `other`, which must not exceed `self`.
    fn subtract(&mut self, other: &Natural) {
        let mut borrow = false;
        let padded = other.0.iter().copied().chain(std::iter::repeat(0));
        for (limb, less) in self.0.iter_mut().zip(padded) {
            let (once, first) = limb.overflowing_sub(less);
            let (twice, second) = once.overflowing_sub(u32::from(borrow));
            *limb = twice;
            borrow = first || second;
        }
    }

    fn divide_small(&mut self, divisor: u32) -> u32 {
        let mut remainder = 0u64;
        for limb in self.0.iter_mut().rev() {
            let value = remainder << 32 | u64::from(*limb);
            *limb = (value / u64::from(divisor)) as u32;
            remainder = value % u64::from(divisor);
        }
        remainder as u32
    }

    fn decimal(mut self) -> String {
        let mut groups = Vec::new();
        while self.bit_length() != 0 {
            groups.push(self.divide_small(1_000_000_000));
        }
        let leading = groups.pop().unwrap_or(0).to_string();
        groups
            .iter()
            .rev()
            .fold(leading, |text, group| text + &format!("{group:09}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(text: &str) -> Extended {
        Extended::parse(text.as_bytes()).unwrap()
    }

    /// `value` in C's hexadecimal notation, exactly.
    fn hexadecimal_text(value: f64) -> String {
        let bits = value.to_bits();
        let (raised, fraction) = (bits >> 52 & 0x7ff, bits & ((1 << 52) - 1));
        let sign = if value.is_sign_negative() { "-" } else { "" };
        let (whole, exponent) = if raised == 0 {
            (0, -1022)
        } else {
            (1, raised as i64 - 1023)
        };
        format!("{sign}0x{whole}.{fraction:013x}p{exponent}")
    }

    proptest! {
        #[test]
        fn decimal_and_hexadecimal_notations_of_a_double_parse_to_the_same_long_double(bits: u64) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            prop_assert_eq!(parse(&format!("{value:.1074}")), parse(&hexadecimal_text(value)));
        }

        #[test]
        fn values_with_64_bit_mantissas_are_printed_exactly(mantissa: u64, places in 0u32..17) {
            let value = parse(&format!("0x{mantissa:x}p-{places}"));
            let units = u128::from(mantissa) * 5u128.pow(places);
            let digits = format!("{units:0width$}", width = places as usize + 1);
            let (whole, fraction) = digits.split_at(digits.len() - places as usize);
            let expected = format!("{whole}.{fraction}");
            prop_assert_eq!(value.to_string(), expected.trim_end_matches('0').trim_end_matches('.'));
        }

        #[test]
        fn trailing_zeros_do_not_change_a_parsed_decimal(digits in 0u64..10_000_000_000_000_000_000, places in 0usize..19) {
            let text = format!("{digits:0width$}", width = places + 1);
            let (whole, fraction) = text.split_at(text.len() - places);
            let long = format!("{whole}.{fraction}000000000000000000000");
            prop_assert_eq!(parse(&format!("{whole}.{fraction}")), parse(&long));
        }

        #[test]
        fn long_double_addition_of_integers_returns_the_correctly_rounded_exact_sum(a: u64, b: u64, shift in 0u32..60) {
            let wide = u128::from(a) + (u128::from(b) << shift);
            let sum = parse(&a.to_string()).add(parse(&format!("0x{b:x}p{shift}"))).unwrap();
            prop_assert_eq!(sum, parse(&wide.to_string()));
        }
    }

    #[test]
    fn rounding_breaks_ties_to_even() {
        let half = parse("0x1p-1");
        assert_eq!(
            parse("18446744073709551615").add(half).unwrap(),
            parse("18446744073709551616")
        );
        assert_eq!(
            parse("18446744073709551614").add(half).unwrap(),
            parse("18446744073709551614")
        );
        assert_eq!(parse("36893488147419103233"), parse("36893488147419103232"));
        assert_eq!(parse("36893488147419103235"), parse("36893488147419103236"));
        assert_eq!(
            parse("36893488147419103233.0000001"),
            parse("36893488147419103234")
        );
    }

    #[test]
    fn adding_infinities_fails_only_for_opposite_signs() {
        let (up, down, one) = (parse("inf"), parse("-inf"), parse("1"));
        assert_eq!(
            (up.add(up), up.add(one), one.add(down)),
            (Some(up), Some(up), Some(down))
        );
        assert_eq!(up.add(down), None);
        assert_eq!(
            (up.to_string(), down.to_string()),
            ("inf".into(), "-inf".into())
        );
    }
}
