//! HyperLogLog registers, their string encoding, and the cardinality estimate.
//!
//! The format is Redis' own (<https://redis.io/docs/latest/develop/data-types/probabilistic/hyperloglogs/>), so values are
//! interchangeable: `HYLL`, the encoding, three zero bytes, an eight-byte cached estimate, then either 16,384 registers of 6 bits
//! (least significant bit first) or runs of equal registers in one or two bytes each. This code always marks the cached estimate
//! as stale.

/// The number of registers. The lowest 14 bits of an element's hash select one.
const REGISTERS: usize = 1 << INDEX_BITS;

const INDEX_BITS: u32 = 14;
/// The number of hash bits in which trailing zeros are counted. A register's maximum value is one greater.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const HEADER: usize = 16;
const MAGIC: &[u8; 4] = b"HYLL";
/// The byte offset and mask of the header bit that marks the cached estimate as stale.
const STALE: (usize, u8) = (15, 1 << 7);
const DENSE_BYTES: usize = HEADER + REGISTERS * 6 / 8;
/// The largest register value that the sparse encoding can hold.
const MOST_IN_RUN: u8 = 32;
/// Maximum run lengths of the sparse opcodes `ZERO`, `XZERO` and `VAL`.
const LONGEST: [usize; 3] = [64, REGISTERS, 4];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Encoding {
    /// Run-length encoded.
    Sparse,
    /// Six bits per register.
    Dense,
}

/// Why a string is not a valid HyperLogLog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invalid {
    /// The header or length is not that of a HyperLogLog.
    Other,
    /// The header is valid, but the number of registers is wrong.
    Damaged,
}

/// A decoded HyperLogLog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Registers {
    each: Box<[u8]>,
    /// The stored encoding. A dense HyperLogLog never becomes sparse again.
    pub(crate) encoding: Encoding,
}

impl Default for Registers {
    fn default() -> Self {
        Registers {
            each: vec![0; REGISTERS].into(),
            encoding: Encoding::Sparse,
        }
    }
}

impl Registers {
    /// Decodes a HyperLogLog string.
    ///
    /// # Errors
    /// Fails if the string is not a valid HyperLogLog.
    pub(crate) fn decode(text: &[u8]) -> Result<Registers, Invalid> {
        let body = text.get(HEADER..).filter(|_| text.starts_with(MAGIC));
        let (each, encoding) = match (text.get(MAGIC.len()), body) {
            (Some(0), Some(body)) if text.len() == DENSE_BYTES => (dense(body), Encoding::Dense),
            (Some(1), Some(body)) => (runs(body).ok_or(Invalid::Damaged)?, Encoding::Sparse),
            _ => return Err(Invalid::Other),
        };
        Ok(Registers { each, encoding })
    }

    /// Encodes the registers. The encoding stays sparse as long as it can represent them within `sparse_bytes`.
    pub(crate) fn encode(&self, sparse_bytes: usize) -> Vec<u8> {
        let sparse = (self.encoding == Encoding::Sparse)
            .then(|| self.as_runs(sparse_bytes))
            .flatten();
        let encoding = if sparse.is_some() { 1 } else { 0 };
        let mut text = Vec::with_capacity(HEADER + sparse.as_ref().map_or(DENSE_BYTES, Vec::len));
        text.extend_from_slice(MAGIC);
        text.push(encoding);
        text.resize(HEADER, 0);
        if let Some(byte) = text.get_mut(STALE.0) {
            *byte = STALE.1;
        }
        match sparse {
            Some(runs) => text.extend_from_slice(&runs),
            None => self
                .each
                .chunks(4)
                .for_each(|four| text.extend_from_slice(&packed(four))),
        }
        text
    }

    fn as_runs(&self, most: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        for run in self.each.chunk_by(|one, other| one == other) {
            let value = *run.first()?;
            if value > MOST_IN_RUN {
                return None;
            }
            put_run(value, run.len(), &mut out);
            if out.len() > most {
                return None;
            }
        }
        Some(out)
    }

    /// Adds an element. Returns whether a register changed.
    pub(crate) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur64(element);
        let rank = ((hash >> INDEX_BITS) | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        let Some(register) = self.each.get_mut(hash as usize & (REGISTERS - 1)) else {
            return false;
        };
        let grows = *register < rank;
        *register = rank.max(*register);
        grows
    }

    /// Merges `other` by taking the maximum of each register.
    pub(crate) fn merge(&mut self, other: &Registers) {
        self.each
            .iter_mut()
            .zip(&other.each)
            .for_each(|(own, other)| *own = (*own).max(*other));
        self.encoding = self.encoding.max(other.encoding);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = u8> + '_ {
        self.each.iter().copied()
    }

    /// Estimates the cardinality with Ertl's improved estimator (arXiv 1702.01284), without empirical bias correction.
    pub(crate) fn estimate(&self) -> u64 {
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        let mut counts = [0u32; RANK_BITS + 2];
        for register in self.iter() {
            if let Some(count) = counts.get_mut(usize::from(register)) {
                *count += 1;
            }
        }
        let m = REGISTERS as f64;
        let [zeros, middle @ .., full] = counts;
        let mut sum = m * tau((m - f64::from(full)) / m);
        for count in middle.into_iter().rev() {
            sum = (sum + f64::from(count)) * 0.5;
        }
        sum += m * sigma(f64::from(zeros) / m);
        (ALPHA * m * m / sum).round() as u64
    }
}

fn dense(body: &[u8]) -> Box<[u8]> {
    let triples = body.as_chunks::<3>().0.iter();
    triples
        .flat_map(|[a, b, c]| [a & 63, a >> 6 | b << 2 & 63, b >> 4 | c << 4 & 63, c >> 2])
        .collect()
}

fn packed(four: &[u8]) -> [u8; 3] {
    let bits = four
        .iter()
        .rev()
        .fold(0u32, |bits, register| bits << 6 | u32::from(register & 63));
    let [a, b, c, _] = bits.to_le_bytes();
    [a, b, c]
}

/// Decodes the sparse encoding. Returns `None` if the register count is wrong.
fn runs(body: &[u8]) -> Option<Box<[u8]>> {
    let mut out = Vec::with_capacity(REGISTERS);
    let mut bytes = body.iter().copied();
    while let Some(first) = bytes.next() {
        let (value, times) = match first >> 6 {
            0 => (0, usize::from(first & 63) + 1),
            1 => (
                0,
                (usize::from(first & 63) << 8 | usize::from(bytes.next()?)) + 1,
            ),
            _ => ((first >> 2 & 31) + 1, usize::from(first & 3) + 1),
        };
        if out.len() + times > REGISTERS {
            return None;
        }
        out.resize(out.len() + times, value);
    }
    (out.len() == REGISTERS).then(|| out.into())
}

/// Appends a run of equal registers, splitting it if it exceeds the maximum run length.
fn put_run(value: u8, mut times: usize, out: &mut Vec<u8>) {
    while times > 0 {
        let longest = match value {
            0 if times <= LONGEST[0] => LONGEST[0],
            0 => LONGEST[1],
            _ => LONGEST[2],
        };
        let now = times.min(longest);
        let less = (now - 1) as u16;
        match value {
            0 if now <= LONGEST[0] => out.push(less as u8),
            0 => out.extend_from_slice(&(1 << 14 | less).to_be_bytes()),
            _ => out.push(1 << 7 | (value - 1) << 2 | less as u8),
        }
        times -= now;
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        y *= 0.5;
        let next = z - (1.0 - x) * (1.0 - x) * y;
        if next == z {
            return z / 3.0;
        }
        z = next;
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let next = z + x * y;
        if next == z {
            return z;
        }
        y += y;
        z = next;
    }
}

/// The hash of an element, with Redis' seed.
fn murmur64(data: &[u8]) -> u64 {
    redynamo_base::murmur::murmur64(data, 0xadc8_3b19)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(elements: impl IntoIterator<Item = u32>) -> Registers {
        let mut registers = Registers::default();
        for element in elements {
            registers.add(&element.to_le_bytes());
        }
        registers
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn encoding_round_trips(elements in prop::collection::vec(any::<u32>(), 0..300), limit in 0usize..4000) {
            let mut registers = of(elements);
            let text = registers.encode(limit);
            let fits = text.len() != DENSE_BYTES;
            registers.encoding = if fits { Encoding::Sparse } else { Encoding::Dense };
            prop_assert!(!fits || text.len() <= HEADER + limit);
            prop_assert_eq!(Registers::decode(&text), Ok(registers));
        }

        #[test]
        fn decoding_a_corrupt_hyperloglog_does_not_panic(
            elements in prop::collection::vec(any::<u32>(), 0..50),
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut text = of(elements).encode(3000);
            for (at, byte) in changes {
                let at = at.index(text.len());
                text[at] = byte;
            }
            let _ = Registers::decode(&text);
            let _ = Registers::decode(&text[..cut.index(text.len())]);
        }

        #[test]
        fn merge_is_commutative_and_equals_adding_all_elements(
            one in prop::collection::vec(any::<u32>(), 0..100),
            other in prop::collection::vec(any::<u32>(), 0..100),
        ) {
            let (mut ab, mut ba) = (of(one.clone()), of(other.clone()));
            ab.merge(&of(other.clone()));
            ba.merge(&of(one.clone()));
            prop_assert_eq!(&ab, &ba);
            prop_assert_eq!(ab, of(one.into_iter().chain(other)));
        }
    }

    #[test]
    fn the_estimate_is_within_three_percent() {
        for count in [0u32, 1, 10, 100, 1_000, 10_000, 100_000] {
            let estimate = of(0..count).estimate() as f64;
            assert!(
                (estimate - f64::from(count)).abs() <= f64::from(count) * 0.03,
                "{count}: {estimate}"
            );
        }
    }

    #[test]
    fn empty_hyperloglog_encodes_as_one_run_of_zeros() {
        assert_eq!(
            Registers::default().encode(3000),
            b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff"
        );
    }

    #[test]
    fn decode_distinguishes_other_strings_from_corrupt_hyperloglogs() {
        for text in [
            &b""[..],
            b"HYLL",
            b"hello world, this is a text",
            b"HYLL\x00\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff",
        ] {
            assert_eq!(Registers::decode(text), Err(Invalid::Other), "{text:?}");
        }
        for body in [&b""[..], b"\x7f", b"\x7f\xff\x00", b"\x7f\xfe", b"\x80"] {
            let text = [b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0", body].concat();
            assert_eq!(Registers::decode(&text), Err(Invalid::Damaged), "{body:?}");
        }
    }
}
