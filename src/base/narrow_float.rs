//! The floating-point formats in which Redis keeps JSON arrays of numbers.

/// A floating-point format. The variants are named as in Redis' error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloatFormat {
    /// IEEE 754 half precision.
    F16,
    /// bfloat16: the upper 16 bits of a single-precision number.
    BF16,
    /// Single precision.
    F32,
    /// Double precision.
    F64,
}

impl FloatFormat {
    /// Parses the value of the `FPHA` option of `JSON.SET`.
    pub fn named(name: &[u8]) -> Option<FloatFormat> {
        match &name.to_ascii_uppercase()[..] {
            b"BF16" => Some(FloatFormat::BF16),
            b"FP16" => Some(FloatFormat::F16),
            b"FP32" => Some(FloatFormat::F32),
            b"FP64" => Some(FloatFormat::F64),
            _ => None,
        }
    }

    /// Rounds `value` to this format, and returns the shortest decimal that rounds to the same result; `None` on overflow.
    pub fn shortest(self, value: f64) -> Option<f64> {
        let exact = self.round(value)?;
        match self {
            FloatFormat::F32 => (exact as f32).to_string().parse().ok(),
            FloatFormat::F16 | FloatFormat::BF16 if exact.fract() != 0.0 => {
                let magnitude = exact.abs().log10().floor() as i32;
                let scales = (0..5).map(|decimals| 10f64.powi(decimals - magnitude));
                let mut decimals = scales.map(|scale| (exact * scale).round() / scale);
                decimals
                    .find(|it| self.round(*it) == Some(exact))
                    .or(Some(exact))
            }
            _ => Some(exact),
        }
    }

    /// Rounds `value` to this format; `None` on overflow.
    pub fn round(self, value: f64) -> Option<f64> {
        let (fraction_bits, max_exponent) = match self {
            FloatFormat::F16 => (10, 15),
            FloatFormat::BF16 => (7, 127),
            FloatFormat::F32 => (23, 127),
            FloatFormat::F64 => return value.is_finite().then_some(value),
        };
        let exponent = (value.abs().to_bits() >> 52) as i32 - 1023;
        let spacing = 2f64.powi(exponent.max(1 - max_exponent) - fraction_bits);
        let rounded = (value / spacing).round_ties_even() * spacing;
        (rounded.abs() < 2f64.powi(max_exponent + 1)).then_some(rounded)
    }

    /// Converts a bit pattern of this format to `f64`.
    pub fn decode(self, bits: u64) -> f64 {
        match self {
            FloatFormat::F16 => {
                let fraction = (bits & 0x3ff) as f64;
                let magnitude = match (bits >> 10) & 31 {
                    0 => fraction * 2f64.powi(-24),
                    31 => f64::NAN,
                    exponent => (1024.0 + fraction) * 2f64.powi(exponent as i32 - 25),
                };
                if bits & 0x8000 == 0 {
                    magnitude
                } else {
                    -magnitude
                }
            }
            FloatFormat::BF16 => f32::from_bits((bits as u32) << 16).into(),
            FloatFormat::F32 => f32::from_bits(bits as u32).into(),
            FloatFormat::F64 => f64::from_bits(bits),
        }
    }
}
