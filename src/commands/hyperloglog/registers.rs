//! HyperLogLog registers, their string encoding, and the cardinality estimate.
//!
//! The format is Redis' own (<https://redis.io/docs/latest/develop/data-types/probabilistic/hyperloglogs/>), so values are
//! interchangeable: `HYLL`, the encoding, three zero bytes, an eight-byte cached estimate, then either 16,384 registers of 6 bits
//! (least significant bit first) or runs of equal registers in one or two bytes each. This code always marks the cached estimate
//! as stale.

use std::cell::RefCell;
use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_128;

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
/// More registers than this are packed, which takes as much memory, and has no insertions.
const MOST_LISTED: usize = REGISTERS * 3 / 16;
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
#[derive(Debug, Clone)]
pub(crate) struct Registers {
    values: Values,
    /// The stored encoding. A dense HyperLogLog never becomes sparse again.
    pub(crate) encoding: Encoding,
}

/// Each form is close to an encoding, so that a command need not visit every register.
#[derive(Debug, Clone)]
enum Values {
    /// The index and value of each register that is not zero, in order.
    Listed(Vec<(u16, u8)>),
    /// Four registers in every three bytes.
    Packed(Vec<[u8; 3]>),
}

impl Default for Registers {
    fn default() -> Self {
        Registers {
            values: Values::Listed(Vec::new()),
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
        let (values, encoding) = match (text.get(MAGIC.len()), body) {
            (Some(0), Some(body)) if text.len() == DENSE_BYTES => {
                (Values::Packed(body.as_chunks().0.to_vec()), Encoding::Dense)
            }
            (Some(1), Some(body)) => (
                Values::Listed(runs(body).ok_or(Invalid::Damaged)?),
                Encoding::Sparse,
            ),
            _ => return Err(Invalid::Other),
        };
        Ok(Registers { values, encoding })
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
        match (sparse, &self.values) {
            (Some(runs), _) => text.extend_from_slice(&runs),
            (None, Values::Packed(all)) => text.extend_from_slice(all.as_flattened()),
            (None, Values::Listed(some)) => text.extend_from_slice(pack_all(some).as_flattened()),
        }
        text
    }

    fn as_runs(&self, most: usize) -> Option<Vec<u8>> {
        let unpacked;
        let listed = match &self.values {
            Values::Listed(listed) => listed,
            Values::Packed(_) => {
                unpacked = Vec::from_iter((0..).zip(self.to_vec()).filter(|it| it.1 > 0));
                &unpacked
            }
        };
        let (mut out, mut next) = (Vec::with_capacity(2 * listed.len() + 2), 0);
        for run in listed.chunk_by(|one, other| (one.0 + 1, one.1) == *other) {
            let (first, value) = *run.first().filter(|it| it.1 <= MOST_IN_RUN)?;
            put_run(0, usize::from(first) - next, &mut out);
            put_run(value, run.len(), &mut out);
            next = usize::from(first) + run.len();
        }
        put_run(0, REGISTERS - next, &mut out);
        (out.len() <= most).then_some(out)
    }

    /// Adds an element. Returns whether a register changed.
    pub(crate) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur64(element);
        let rank = ((hash >> INDEX_BITS) | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        self.raise((hash as usize & (REGISTERS - 1)) as u16, rank)
    }

    fn raise(&mut self, index: u16, value: u8) -> bool {
        let listed = match &mut self.values {
            Values::Packed(all) => return raise_packed(all, index, value),
            Values::Listed(listed) => listed,
        };
        match listed.binary_search_by_key(&index, |it| it.0) {
            Ok(at) if listed[at].1 >= value => return false,
            Ok(at) => listed[at].1 = value,
            Err(at) => listed.insert(at, (index, value)),
        }
        if listed.len() > MOST_LISTED {
            self.values = Values::Packed(pack_all(listed));
        }
        true
    }

    /// Returns the union: the maximum of each register.
    pub(crate) fn merged(self, other: Registers) -> Registers {
        let values = match (self.values, other.values) {
            (Values::Packed(mut own), Values::Packed(other)) => {
                for (own, other) in own.iter_mut().zip(other) {
                    let (one, other) = (unpack(*own), unpack(other));
                    *own = pack(std::array::from_fn(|at| one[at].max(other[at])));
                }
                Values::Packed(own)
            }
            (Values::Packed(mut all), Values::Listed(some))
            | (Values::Listed(some), Values::Packed(mut all)) => {
                some.into_iter()
                    .for_each(|(index, value)| _ = raise_packed(&mut all, index, value));
                Values::Packed(all)
            }
            (Values::Listed(mut own), Values::Listed(other)) => {
                own.extend(other);
                // The stable sort merges two sorted runs in linear time.
                own.sort_by_key(|&(index, value)| (index, Reverse(value)));
                own.dedup_by_key(|it| it.0);
                if own.len() > MOST_LISTED {
                    Values::Packed(pack_all(&own))
                } else {
                    Values::Listed(own)
                }
            }
        };
        let encoding = self.encoding.max(other.encoding);
        Registers { values, encoding }
    }

    /// Returns the value of each register.
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        match &self.values {
            Values::Packed(all) => all.iter().copied().flat_map(unpack).collect(),
            Values::Listed(some) => pack_all(some).into_iter().flat_map(unpack).collect(),
        }
    }

    /// Returns how many registers have each value.
    fn histogram(&self) -> [u32; 64] {
        // One for each register of four, since increments of one count would wait for each other.
        let mut counts = [[0u32; 64]; 4];
        match &self.values {
            Values::Packed(all) => {
                for four in all {
                    for (counts, value) in counts.iter_mut().zip(unpack(*four)) {
                        counts[usize::from(value)] += 1;
                    }
                }
            }
            Values::Listed(some) => {
                counts[0][0] = (REGISTERS - some.len()) as u32;
                some.iter()
                    .for_each(|it| counts[0][usize::from(it.1 & 63)] += 1);
            }
        }
        std::array::from_fn(|value| counts.iter().map(|it| it[value]).sum())
    }

    /// Estimates the cardinality. Redis keeps the last estimate in the value, which here would make a read a write. So each thread
    /// remembers recent ones by the hash of their registers.
    pub(crate) fn estimate(&self) -> u64 {
        thread_local! {
            static RECENT: RefCell<Vec<(u128, u64)>> = RefCell::new(vec![(0, 0); 512]);
        }
        let Values::Packed(all) = &self.values else {
            return self.compute_estimate();
        };
        let hash = xxh3_128(all.as_flattened());
        RECENT.with_borrow_mut(|recent| {
            let at = hash as usize % recent.len();
            if recent[at].0 != hash {
                recent[at] = (hash, self.compute_estimate());
            }
            recent[at].1
        })
    }

    /// Ertl's improved estimator (arXiv 1702.01284), without empirical bias correction.
    fn compute_estimate(&self) -> u64 {
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        let histogram = self.histogram();
        let counts: [u32; RANK_BITS + 2] = std::array::from_fn(|value| histogram[value]);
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

#[inline]
fn unpack([a, b, c]: [u8; 3]) -> [u8; 4] {
    [a & 63, a >> 6 | b << 2 & 63, b >> 4 | c << 4 & 63, c >> 2]
}

#[inline]
fn pack([a, b, c, d]: [u8; 4]) -> [u8; 3] {
    [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2]
}

fn pack_all(listed: &[(u16, u8)]) -> Vec<[u8; 3]> {
    let mut all = vec![[0; 3]; REGISTERS / 4];
    for (index, value) in listed {
        raise_packed(&mut all, *index, *value);
    }
    all
}

/// Returns whether the register has grown.
fn raise_packed(all: &mut [[u8; 3]], index: u16, value: u8) -> bool {
    let Some(packed) = all.get_mut(usize::from(index / 4)) else {
        return false;
    };
    let mut four = unpack(*packed);
    let register = &mut four[usize::from(index % 4)];
    let grows = *register < value;
    *register = value.max(*register);
    *packed = pack(four);
    grows
}

/// Decodes the sparse encoding. Returns `None` if the register count is wrong.
fn runs(body: &[u8]) -> Option<Vec<(u16, u8)>> {
    let mut listed = Vec::with_capacity(body.len().min(MOST_LISTED));
    let (mut bytes, mut next) = (body.iter().copied(), 0u16);
    while let Some(first) = bytes.next() {
        let start = next;
        next += 1 + match first >> 6 {
            0 => u16::from(first & 63),
            1 => u16::from_be_bytes([first & 63, bytes.next()?]),
            _ => u16::from(first & 3),
        };
        if usize::from(next) > REGISTERS {
            return None;
        }
        if first >= 1 << 7 {
            (start..next).for_each(|index| listed.push((index, (first >> 2 & 31) + 1)));
        }
    }
    (usize::from(next) == REGISTERS).then_some(listed)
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
            let registers = of(elements);
            let text = registers.encode(limit);
            let fits = text.len() != DENSE_BYTES;
            prop_assert!(!fits || text.len() <= HEADER + limit);
            let decoded = Registers::decode(&text).unwrap();
            prop_assert_eq!(decoded.encoding == Encoding::Sparse, fits);
            prop_assert_eq!((decoded.to_vec(), decoded.estimate()), (registers.to_vec(), registers.estimate()));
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
            ends in (0..6_000u32, 0..6_000u32, 0..6_000u32),
        ) {
            let (one, other) = (0..ends.0, ends.1..ends.1 + ends.2);
            let ab = of(one.clone()).merged(of(other.clone()));
            let ba = of(other.clone()).merged(of(one.clone()));
            let all = of(one.chain(other));
            for limit in [3_000, usize::MAX] {
                prop_assert_eq!(ab.encode(limit), all.encode(limit));
                prop_assert_eq!(ba.encode(limit), all.encode(limit));
            }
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
            assert_eq!(
                Registers::decode(text).err(),
                Some(Invalid::Other),
                "{text:?}"
            );
        }
        for body in [&b""[..], b"\x7f", b"\x7f\xff\x00", b"\x7f\xfe", b"\x80"] {
            let text = [b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0", body].concat();
            assert_eq!(
                Registers::decode(&text).err(),
                Some(Invalid::Damaged),
                "{body:?}"
            );
        }
    }
}
