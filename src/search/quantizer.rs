//! Codes of one bit for each dimension, from which the distance to a vector is estimated, with a bound on the error.
//!
//! The method is RaBitQ (Gao and Long, SIGMOD 2024). Vectors are rotated, so that no dimension matters more than another. A code has
//! the signs `s` of the vector's difference `r` from a centroid `c`. For any `x`, `<r, x>` is then about `<s, x> |r|² / <s, r>`.

use wide::f32x8;

use super::vector::{DistanceMetric, VectorSpace};

/// A code begins with its [`Factors`].
const FACTORS_BYTES: usize = 12;

fn sum_of(one: &[f32], other: &[f32], term: impl Fn(f32x8, f32x8) -> f32x8) -> f32 {
    // Several sums, so that an addition need not wait for the one before it.
    let mut sums = [f32x8::splat(0.0); 4];
    for (one, other) in (one.as_chunks::<32>().0.iter()).zip(other.as_chunks::<32>().0) {
        let pairs = one.as_chunks().0.iter().zip(other.as_chunks().0);
        for (sum, (one, other)) in sums.iter_mut().zip(pairs) {
            *sum += term(f32x8::from_array(*one), f32x8::from_array(*other));
        }
    }
    (sums[0] + sums[1] + sums[2] + sums[3]).reduce_add()
}

/// This and [`squared_distance`] take [rotated] vectors.
pub(super) fn dot_product(one: &[f32], other: &[f32]) -> f32 {
    sum_of(one, other, |a, b| a * b)
}

pub(super) fn squared_distance(one: &[f32], other: &[f32]) -> f32 {
    sum_of(one, other, |a, b| (a - b) * (a - b))
}

/// The Walsh-Hadamard transform, scaled so that it keeps lengths.
fn mix(values: &mut [f32]) {
    let scale = (values.len() as f32).sqrt().recip();
    for eight in values.as_chunks_mut().0 {
        let pass = |[a, b, c, d, e, f, g, h]: [f32; 8]| {
            [a + b, c + d, e + f, g + h, a - b, c - d, e - f, g - h]
        };
        *eight = pass(pass(pass(*eight))).map(|it| it * scale);
    }
    for half in (3..values.len().ilog2()).map(|it| 1 << it) {
        for both in values.chunks_exact_mut(2 * half) {
            let (low, high) = both.split_at_mut(half);
            for (low, high) in low.iter_mut().zip(high) {
                (*low, *high) = (*low + *high, *low - *high);
            }
        }
    }
}

/// Returns a vector of the index after a fixed rotation, with a multiple of 64 dimensions. `None` if its distances would not be
/// finite. Stored codes depend on the rotation.
pub(super) fn rotated(space: VectorSpace, vector: &[u8]) -> Option<Vec<f32>> {
    let mut values = space.singles(vector);
    let size = space.dimensions.next_multiple_of(64);
    values.resize(size, 0.0);
    let (mixed, mut signs) = (1 << size.ilog2(), 0x9e37_79b9_7f4a_7c15_u64);
    for _ in 0..3 {
        for group in values.as_chunks_mut::<64>().0 {
            signs = (signs ^ signs >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            for (bit, value) in group.iter_mut().enumerate() {
                *value = f32::from_bits(value.to_bits() ^ ((signs >> bit) as u32) << 31);
            }
        }
        // The transform needs a power of two, so it takes both ends in turn.
        mix(&mut values[..mixed]);
        if mixed < size {
            mix(&mut values[size - mixed..]);
        }
    }
    (dot_product(&values, &values) < f32::MAX / 16.0).then_some(values)
}

/// The distance to a query `q` is about that of the centroid, plus `offset - scale <s, q>`. The standard deviation of that estimate
/// is `error |q - c|`.
#[derive(Clone, Copy)]
struct Factors {
    offset: f32,
    scale: f32,
    error: f32,
}

/// Encodes a rotated vector. One that could not be rotated is estimated to be farther than all others.
pub(super) fn encode(metric: DistanceMetric, vector: Option<&[f32]>, centroid: &[f32]) -> Vec<u8> {
    let pairs = vector.unwrap_or(centroid).iter().zip(centroid);
    let rest = Vec::from_iter(pairs.map(|(value, centre)| value - centre));
    let signs = Vec::from_iter(rest.iter().map(|it| 1_f32.copysign(*it)));
    let (square, sum) = (dot_product(&rest, &rest), dot_product(&rest, &signs));
    let (scale, size) = (square / sum.max(f32::MIN_POSITIVE), rest.len() as f32);
    let error = ((scale * scale * size - square).max(0.0) / (size - 1.0)).sqrt();
    let shift = scale * dot_product(&signs, centroid);
    // Between vectors of length 1, the cosine distance is half the square of the Euclidean one.
    let (offset, times) = match metric {
        _ if vector.is_none() => (f32::INFINITY, 0.0),
        DistanceMetric::L2 => (square + 2.0 * shift, 2.0),
        DistanceMetric::Cosine => (square / 2.0 + shift, 1.0),
        DistanceMetric::InnerProduct => (shift - dot_product(&rest, centroid), 1.0),
    };
    let factors = [offset, times * scale, times * error].map(f32::to_le_bytes);
    let byte_of =
        |eight: &[f32]| (eight.iter()).rfold(0, |byte, it| byte << 1 | u8::from(*it > 0.0));
    let bits = signs.chunks(8).map(byte_of);
    factors.into_iter().flatten().chain(bits).collect()
}

/// The codes of one list.
pub(super) struct Codes {
    pub(super) ids: Vec<u64>,
    factors: Vec<Factors>,
    /// For each 64 dimensions, the signs of all vectors. A scan then needs only a small part of its tables at a time.
    signs: Vec<Vec<u64>>,
}

impl Codes {
    pub(super) fn new(space: VectorSpace) -> Codes {
        Codes {
            ids: Vec::new(),
            factors: Vec::new(),
            signs: vec![Vec::new(); space.dimensions.div_ceil(64)],
        }
    }

    /// `None` if the code has the wrong size.
    pub(super) fn push(&mut self, id: u64, code: &[u8]) -> Option<()> {
        let (factors, signs) = code.split_first_chunk::<FACTORS_BYTES>()?;
        let factors: [[u8; 4]; 3] = factors.as_chunks().0.try_into().ok()?;
        let [offset, scale, error] = factors.map(f32::from_le_bytes);
        (signs.len() == 8 * self.signs.len()).then_some(())?;
        self.ids.push(id);
        self.factors.push(Factors {
            offset,
            scale,
            error,
        });
        let groups = self.signs.iter_mut().zip(signs.as_chunks().0);
        groups.for_each(|(all, own)| all.push(u64::from_le_bytes(*own)));
        Some(())
    }

    /// Returns the size in memory.
    pub(super) fn finish(&mut self) -> usize {
        self.ids.shrink_to_fit();
        self.factors.shrink_to_fit();
        self.signs.iter_mut().for_each(Vec::shrink_to_fit);
        self.ids.len() * (8 + FACTORS_BYTES + 8 * self.signs.len())
    }
}

/// Estimates distances to one query.
pub(super) struct Estimator {
    metric: DistanceMetric,
    query: Vec<f32>,
    /// For each byte of signs, and each of its values, the dot product with those eight dimensions of the query.
    tables: Vec<[f32; 256]>,
}

impl Estimator {
    /// Takes a rotated query.
    pub(super) fn new(metric: DistanceMetric, query: Vec<f32>) -> Estimator {
        let table_of = |eight: &[f32]| {
            let mut table = [-eight.iter().sum::<f32>(); 256];
            for (bit, value) in eight.iter().enumerate() {
                let (known, next) = table.split_at_mut(1 << bit);
                let pairs = next.iter_mut().zip(known);
                pairs.for_each(|(next, known)| *next = *known + 2.0 * value);
            }
            table
        };
        Estimator {
            metric,
            tables: query.chunks(8).map(table_of).collect(),
            query,
        }
    }

    pub(super) fn distance_to_centroid(&self, centroid: &[f32]) -> f32 {
        match self.metric {
            DistanceMetric::L2 => squared_distance(&self.query, centroid),
            DistanceMetric::Cosine => squared_distance(&self.query, centroid) / 2.0,
            DistanceMetric::InnerProduct => 1.0 - dot_product(&self.query, centroid),
        }
    }

    /// Returns for some codes of a list the distance that lies `margin` standard deviations below the estimate.
    pub(super) fn lower_bounds(
        &self,
        (codes, centroid): (&Codes, &[f32]),
        chosen: &[usize],
        margin: f32,
    ) -> Vec<f32> {
        let mut sums = vec![0.0; chosen.len()];
        for (signs, tables) in codes.signs.iter().zip(self.tables.as_chunks::<8>().0) {
            let add = |(sum, word): (&mut f32, u64)| {
                let part = |n: usize| tables[n][usize::from((word >> (8 * n)) as u8)];
                *sum += ((part(0) + part(1)) + (part(2) + part(3)))
                    + ((part(4) + part(5)) + (part(6) + part(7)));
            };
            if chosen.len() == signs.len() {
                sums.iter_mut().zip(signs.iter().copied()).for_each(add);
            } else {
                sums.iter_mut()
                    .zip(chosen.iter().map(|at| signs[*at]))
                    .for_each(add);
            }
        }
        let base = self.distance_to_centroid(centroid);
        let spread = margin * squared_distance(&self.query, centroid).sqrt();
        for (sum, at) in sums.iter_mut().zip(chosen) {
            let factors = codes.factors[*at];
            *sum = base + factors.offset - factors.scale * *sum - factors.error * spread;
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vector::{COMPONENT_TYPES, METRICS};
    use redynamo_base::rng::Rng;

    fn space(dimensions: usize, metric: DistanceMetric) -> VectorSpace {
        VectorSpace {
            component: COMPONENT_TYPES[0].1,
            dimensions,
            metric,
        }
    }

    #[test]
    fn the_error_of_an_estimate_has_the_stated_deviation() {
        let mut rng = Rng::new(1);
        for ((name, metric), dimensions) in METRICS.into_iter().zip([384, 100, 1_000]) {
            let space = space(dimensions, metric);
            // All components are positive, and the first ones are the largest.
            let mut any_vector = || {
                let component = |n: usize| rng.below(1_000) as f64 / (10 + n) as f64;
                space.encode(&Vec::from_iter((0..dimensions).map(component)))
            };
            let mut below = [0; 3];
            for _ in 0..1_000 {
                let (query, centroid) = (any_vector(), rotated(space, &any_vector()).unwrap());
                let estimator = Estimator::new(metric, rotated(space, &query).unwrap());
                let (vector, mut codes) = (any_vector(), Codes::new(space));
                let code = encode(metric, rotated(space, &vector).as_deref(), &centroid);
                codes.push(1, &code).unwrap();
                for (count, margin) in below.iter_mut().zip([-3.0, 0.0, 3.0]) {
                    let bound = estimator.lower_bounds((&codes, &centroid), &[0], margin)[0];
                    *count += usize::from(f64::from(bound) <= space.distance(&query, &vector));
                }
            }
            assert!(
                matches!(below, [0..10, 350..650, 990..=1_000]),
                "{name}: {below:?}"
            );
        }
    }

    #[test]
    fn the_rotation_is_that_of_the_stored_codes() {
        let space = space(130, DistanceMetric::L2);
        let vector = space.encode(&Vec::from_iter((0..130).map(f64::from)));
        let code = encode(
            space.metric,
            rotated(space, &vector).as_deref(),
            &[0.0; 192],
        );
        assert_eq!(
            code[FACTORS_BYTES..][..8],
            [41, 246, 218, 245, 0, 118, 80, 188]
        );
    }
}
